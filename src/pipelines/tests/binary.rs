//! Redaction of Kafka messages in binary formats.

use millpond_base::id::ClusterVersion;
use millpond_base::random::SeededRng;
use millpond_decode::protocol::kafka::{self, BatchHeader, BatchWriter, Message, TopicFormat};

use super::*;

const STAGES: &str =
    r"{kind='redact', builtin=['card', 'email', 'token'], patterns=['\b\d{3}-\d{2}-\d{4}\b', '\b\d{9}\b']}";
const SECRETS: [&str; 5] = [
    "4111111111111111",
    "078-05-1120",
    "jo@gmx.de",
    "sk-proj-0123456789abcdefghijklmnopqrstuvwxyzABCD",
    "the payment of the order has failed for the card 5500005555555559",
];
const PLAIN: [&str; 8] = [
    "ok",
    "checkout",
    "Köln",
    "9b2f3c1e-7a44-4d0b-8c55-0e6f1a2b3c4d",
    "40128888888818810000",
    "the order 1079-06-21207 was shipped to the customer",
    "task-0123456789abcdef0123456789abcdef",
    "root@web1",
];

#[derive(Clone, Copy, Debug)]
enum Value {
    Text(&'static str),
    Integer(u64),
    Float(f64),
}

fn varint(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

fn protobuf(values: &[Value]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (value, field) in values.iter().zip(1..) {
        match value {
            Value::Text(text) => {
                [field << 3 | 2, text.len() as u64].into_iter().for_each(|number| varint(&mut bytes, number));
                bytes.extend(text.bytes());
            }
            Value::Integer(number) => [field << 3, *number].into_iter().for_each(|number| varint(&mut bytes, number)),
            Value::Float(number) => {
                varint(&mut bytes, field << 3 | 1);
                bytes.extend(number.to_le_bytes());
            }
        }
    }
    bytes
}

/// The second type of its schema.
fn registered_protobuf(values: &[Value]) -> Vec<u8> {
    [vec![0, 0, 0, 0, 7, 2, 2], protobuf(values)].concat()
}

fn delimited_protobuf(values: &[Value]) -> Vec<u8> {
    let (mut bytes, message) = (Vec::new(), protobuf(values));
    varint(&mut bytes, message.len() as u64);
    [bytes, message].concat()
}

/// With the header of a schema registry.
fn avro(values: &[Value]) -> Vec<u8> {
    let mut bytes = vec![0, 0, 0, 0, 7];
    for value in values {
        match value {
            Value::Text(text) => {
                varint(&mut bytes, 2 * text.len() as u64);
                bytes.extend(text.bytes());
            }
            Value::Integer(number) => varint(&mut bytes, 2 * number),
            Value::Float(number) => bytes.extend(number.to_le_bytes()),
        }
    }
    bytes
}

/// A map with short keys.
fn keyed(values: &[Value], map: u8, text: fn(u8) -> Vec<u8>, [integer, float]: [u8; 2]) -> Vec<u8> {
    let mut bytes = vec![map + values.len() as u8];
    for (value, name) in values.iter().zip(["a", "id", "bar", "city", "event"].iter().cycle()) {
        bytes.extend(text(name.len() as u8).into_iter().chain(name.bytes()));
        match value {
            Value::Text(own) => bytes.extend(text(own.len() as u8).into_iter().chain(own.bytes())),
            Value::Integer(number) => bytes.extend([integer].into_iter().chain(number.to_be_bytes())),
            Value::Float(number) => bytes.extend([float].into_iter().chain(number.to_be_bytes())),
        }
    }
    bytes
}

fn message_pack(values: &[Value]) -> Vec<u8> {
    keyed(values, 0x80, |length| if length < 32 { vec![0xa0 + length] } else { vec![0xd9, length] }, [0xcf, 0xcb])
}

fn cbor(values: &[Value]) -> Vec<u8> {
    keyed(values, 0xa0, |length| if length < 24 { vec![0x60 + length] } else { vec![0x78, length] }, [0x1b, 0xfb])
}

fn values(rng: &mut SeededRng) -> Vec<Value> {
    let value = |rng: &mut SeededRng| match rng.below(8) {
        0 => Value::Integer(rng.below(64)),
        1 => Value::Integer(1_800_000_000_000 + rng.below(1 << 30)),
        2 => Value::Float(rng.below(1 << 40) as f64 / 1e10),
        _ => Value::Text(PLAIN[rng.below(PLAIN.len() as u64) as usize]),
    };
    (0..2 + rng.below(12)).map(|_| value(rng)).collect()
}

fn stored(value: &[u8]) -> Vec<StreamRecords> {
    let (mut writer, version) = (BatchWriter::new(None, 0), ClusterVersion::NEWEST);
    writer.push(0, &Message { timestamp: NOW / 1_000_000, value: Some(value), ..Message::default() }, usize::MAX);
    let (header, messages) = BatchHeader::read(&writer.finish().into()).unwrap();
    let batch = kafka::decode(("t", TopicFormat::Raw), &header, messages, &BOUNDS, version, &mut |_| true).unwrap();
    let mut streams = batch.request.streams;
    kafka::reveal_text(&mut streams[0].records[0], version);
    streams
}

/// Returns the stored line of a message if a redaction has changed it.
fn redacted(pipeline: &Pipeline, value: &[u8]) -> Option<String> {
    let (output, counts) =
        pipeline.redact(&stored(value), &BOUNDS, limits::LINE_BYTES_MAX, &Pace::unlimited()).unwrap();
    (counts.redacted > 0).then(|| output[0].records[0].line.as_str().to_owned())
}

/// Returns true if the stored text of a message would be redacted as an ordinary line.
fn looks_secret(pipeline: &Pipeline, value: &[u8]) -> bool {
    pipeline.apply(&stored(value), &BOUNDS).unwrap().1.redacted > 0
}

type Encoder = fn(&[Value]) -> Vec<u8>;

#[test]
fn a_secret_in_a_string_of_protobuf_message_pack_or_cbor_is_found_beside_any_field() {
    let (pipeline, mut rng) = (pipeline(STAGES), SeededRng::new(1));
    for encode in [protobuf as Encoder, registered_protobuf, delimited_protobuf, message_pack, cbor] {
        for secret in SECRETS.iter().cycle().take(1_000) {
            let mut values = values(&mut rng);
            values.insert(rng.below(values.len() as u64 + 1) as usize, Value::Text(secret));
            let (sent, end) = (encode(&values), &secret[secret.len() - 9..]);
            assert!(redacted(&pipeline, &sent).is_some_and(|line| !line.contains(end)), "{}", sent.escape_ascii());
        }
    }
}

#[test]
fn avro_that_can_be_read_as_another_format_keeps_no_secret_of_a_sentence() {
    let (pipeline, mut rng) = (pipeline("{kind='redact', builtin=['card', 'email']}"), SeededRng::new(1));
    for (sentence, end) in
        [("paid by 4111111111111111 now", "1111 now"), ("to jo@gmx.de now", "de now")].iter().cycle().take(20_000)
    {
        let mut values = values(&mut rng);
        values.truncate(rng.below(4) as usize);
        values.insert(rng.below(values.len() as u64 + 1) as usize, Value::Text(sentence));
        let sent = avro(&values);
        for sent in [&sent[..], &sent[5..]] {
            assert!(redacted(&pipeline, sent).is_some_and(|line| !line.contains(end)), "{}", sent.escape_ascii());
        }
    }
}

#[test]
fn reading_the_strings_of_a_message_invents_no_secret() {
    let (pipeline, mut rng) = (pipeline(STAGES), SeededRng::new(1));
    for encode in [protobuf as Encoder, registered_protobuf, message_pack, cbor, avro] {
        for sent in (0..2_000).map(|_| encode(&values(&mut rng))).filter(|sent| !looks_secret(&pipeline, sent)) {
            assert_eq!(redacted(&pipeline, &sent), None);
        }
    }
}

#[test]
fn most_floating_point_numbers_that_read_as_an_address_are_spared() {
    let (pipeline, mut rng) = (pipeline("{kind='redact', builtin=['email']}"), SeededRng::new(1));
    let mut number = || Value::Float(rng.below(1 << 40) as f64 / 1e10);
    let messages = Vec::from_iter((0..2_000).map(|_| avro(&Vec::from_iter((0..32).map(|_| number())))));
    let alike = messages.iter().filter(|sent| looks_secret(&pipeline, sent)).count();
    let changed = messages.iter().filter_map(|sent| redacted(&pipeline, sent)).count();
    assert!(alike > 0 && 4 * changed < alike, "{changed} of {alike}");
}

#[test]
fn the_strings_under_a_secret_key_of_a_map_are_redacted_as_in_json() {
    let pipeline = pipeline("{kind='redact', fields=['password'], with='#'}");
    for (sent, expected) in [
        (&b"\x82\xa9password1\xc4\x03abc\xa2id\x07"[..], Some("\u{82}©password1Ä\x03#¢id\x07")),
        (b"\x82\xa4name\xa8password\xa5value\xa3abc", Some("\u{82}¤name¨password¥value£#")),
        (b"\xbfhpassword\x82cabcbdeaaab\xff", Some("¿hpassword\u{82}c#b#aaabÿ")),
        (b"\x82\xa8password\xa8hunter22\xa1m\xaaa hunter22", Some("\u{82}¨password¨#¡mªa #")),
        (b"\x12\x0f\n\x08password\x12\x03GET", None),
        (b"\x82\xachas_password\x01\xa2id\x07", None),
        (b"\x82\xa5grant\xa8password\xa6client\xa3web", None),
        (b"\n\x08password\x12\x05alice", None),
        (b"\x10password\nalice", None),
    ] {
        assert_eq!(redacted(&pipeline, sent).as_deref(), expected, "{}", sent.escape_ascii());
    }
}

#[test]
fn a_short_address_is_found_in_a_format_that_is_not_known() {
    for sent in [&b"\x02to\0\n\0\0\0Bo@X.com\0\xff\0"[..], b"\0\x10Bo@X.com\xe0\x01"] {
        assert!(redacted(&pipeline(STAGES), sent).is_some_and(|line| !line.contains('@')));
    }
}

proptest! {
    #![proptest_config(Config { cases: 2_000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn a_damaged_message_in_a_binary_format_keeps_no_card_number_of_a_sentence(
        (seed, format) in (any::<u64>(), 0..4_usize),
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
    ) {
        thread_local!(static PIPELINE: Pipeline = pipeline(ALL));
        let mut bytes = [protobuf as Encoder, avro, message_pack, cbor][format](&values(&mut SeededRng::new(seed)));
        damage.iter().for_each(|(at, byte)| *at.get_mut(&mut bytes) = *byte);
        let line = PIPELINE.with(|pipeline| {
            redacted(pipeline, &bytes);
            redacted(pipeline, &[&bytes[..], b" paid with 4111111111111111 today"].concat())
        });
        prop_assert!(line.is_some_and(|line| !line.contains("4111111111111111")));
    }
}
