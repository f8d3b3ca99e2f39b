//! Record batches in every codec. They are mutated before or after compression or in the header, and get a valid length and checksum.
//!
//! An unmutated batch must yield its messages byte for byte. The messages of any accepted batch must survive being produced again.

use std::io::Write as _;

use bytes::Bytes;
use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};
use millpond_core::id::ClusterVersion;
use millpond_core::limits::{LINE_BYTES_MAX, METADATA_FIELDS_MAX};
use millpond_core::protocol::TimestampBounds;
use millpond_core::protocol::kafka::{
    BatchHeader, BatchWriter, Compression, DecodedBatch, Message, Producer, StoredMessage, TopicFormat, decode,
    reveal_text,
};
use millpond_shim::allocations::peak_of;

use super::super::mutator::Mutator;
use super::super::{CurrentFuzzInput, FuzzTargetResult};
use super::check_peak;

const HEADER_BYTES: usize = 61;
const NOW_MS: i64 = 1_800_000_000_000;
const BOUNDS: TimestampBounds =
    TimestampBounds { now: NOW_MS * 1_000_000, latest: NOW_MS * 1_000_000, oldest: Some(NOW_MS * 500_000) };
/// Buffers grow by doubling, so they may be this much larger than the batch and its reservation.
const GROWTH: usize = 2;
/// The memory that any batch may use without a reservation: one message's headers, and the list of rejections.
const UNRESERVED_BYTES: usize = 32 << 10;
/// The same for the state of a decompressor.
const DECOMPRESSOR_BYTES: usize = 96 << 10;
const TEXTS: &[&[u8]] = &[
    b"",
    b"a",
    b"a_2",
    b"a.2",
    b"_a",
    b"level",
    b"error",
    b"kafka_key",
    b"kafka_encoding",
    b"original_timestamp",
    b"header_a",
    b"value=null,0=binary",
    b"\xc3\xa9\xca\xbc\xe4\xb8\xad\xe4",
    b"\xff\x00\xc3",
    "caf\u{e9} \u{1f980}".as_bytes(),
    b" padded\r\n",
    br#"{"level":"warn","msg":"disk full"}"#,
];
/// Varints at the ends of their range, and the starts of the compression formats.
const TOKENS: &[&[u8]] = &[
    b"\x01",
    b"\x03",
    b"\xfe\xff\xff\xff\x0f",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    b"\x0c\0\0\0\x01\x01\0",
    b"\x82SNAPPY\0",
    b"\x04\x22\x4d\x18",
    b"\x28\xb5\x2f\xfd",
    b"\x1f\x8b\x08",
];

fn text(mutator: &mut Mutator) -> Vec<u8> {
    match mutator.below(400) {
        0 => mutator.pick::<[u8]>(&[b"x", b"\xff"]).repeat((LINE_BYTES_MAX >> mutator.below(10)) + mutator.below(2)),
        1..60 => (0..mutator.below(24)).map(|_| mutator.next_u64() as u8).collect(),
        _ => mutator.pick(TEXTS).to_vec(),
    }
}

fn nullable(mutator: &mut Mutator) -> Option<Vec<u8>> {
    (!mutator.one_in(4)).then(|| text(mutator))
}

/// Returns a valid, uncompressed batch.
fn generate(mutator: &mut Mutator, producer: Option<Producer>) -> Vec<u8> {
    let (mut writer, mut offset) = (BatchWriter::new(producer, 0), 0);
    for _ in 0..=mutator.below(5) {
        let (key, value) = (nullable(mutator), nullable(mutator));
        let count = if mutator.one_in(50) { METADATA_FIELDS_MAX + 2 - mutator.below(10) } else { mutator.below(4) };
        let headers: Vec<_> = (0..count).map(|_| (text(mutator), nullable(mutator))).collect();
        let headers: Vec<_> = headers.iter().map(|(name, value)| (&**name, value.as_deref())).collect();
        // Half the range, because the difference of two timestamps must fit.
        let timestamp = [NOW_MS - mutator.below(1_000) as i64, -1, mutator.signed() / 2][mutator.below(3)];
        let message = Message { timestamp, key: key.as_deref(), value: value.as_deref(), headers: &headers };
        for _ in 0..=if mutator.one_in(100) { mutator.below(2_000) } else { 0 } {
            let bytes_max = if offset == 0 { usize::MAX } else { 2 * LINE_BYTES_MAX };
            offset += u64::from(writer.push(offset, &message, bytes_max));
        }
    }
    writer.finish()
}

fn compress(mutator: &mut Mutator, codec: Compression, plain: &[u8]) -> std::io::Result<(&'static str, Vec<u8>)> {
    let snappy = |block: &[u8]| snap::raw::Encoder::new().compress_vec(block);
    Ok(match codec {
        Compression::None => ("batch", plain.to_vec()),
        Compression::Gzip => {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(plain)?;
            ("gzip batch", encoder.finish()?)
        }
        Compression::Snappy if mutator.one_in(2) => ("snappy batch", snappy(plain)?),
        Compression::Snappy => {
            let mut framed = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01".to_vec();
            for block in plain.chunks(32 << mutator.below(11)) {
                let block = snappy(block)?;
                framed.extend((block.len() as u32).to_be_bytes().into_iter().chain(block));
            }
            ("framed snappy batch", framed)
        }
        Compression::Lz4 => {
            let mode = if mutator.one_in(2) { BlockMode::Linked } else { BlockMode::Independent };
            let size = if mutator.one_in(20) { BlockSize::Max4MB } else { BlockSize::Max64KB };
            let mut encoder =
                FrameEncoder::with_frame_info(FrameInfo::new().block_mode(mode).block_size(size), Vec::new());
            encoder.write_all(plain)?;
            ("lz4 batch", encoder.finish()?)
        }
        Compression::Zstd => ("zstd batch", zstd::bulk::compress(plain, 1)?),
    })
}

/// Sets the length and the checksum.
fn repair(batch: &mut [u8]) {
    if batch.len() >= HEADER_BYTES {
        let (length, checksum) = (batch.len() as u32 - 12, crc32c::crc32c(&batch[21..]));
        batch[8..12].copy_from_slice(&length.to_be_bytes());
        batch[17..21].copy_from_slice(&checksum.to_be_bytes());
    }
}

/// Decodes a batch with this much memory to reserve, and checks what it allocates.
fn decode_within(batch: &Bytes, available: usize) -> Result<Option<DecodedBatch>, String> {
    let Ok((header, messages)) = BatchHeader::read(batch) else { return Ok(None) };
    let mut reserved = 0;
    let mut reserve = |more: usize| {
        let fits = more <= available - reserved;
        reserved += if fits { more } else { 0 };
        fits
    };
    let (decoded, peak) = peak_of(|| {
        decode(("orders", TopicFormat::Raw), &header, messages, &BOUNDS, ClusterVersion::NEWEST, &mut reserve)
    });
    let state = if header.compression == Compression::None { 0 } else { DECOMPRESSOR_BYTES };
    check_peak(peak, GROWTH * (reserved + batch.len()) + UNRESERVED_BYTES + state, reserved)?;
    Ok(decoded.ok())
}

/// Returns the uncompressed batch that a consumer would get, if no message was rejected.
fn restore(decoded: &DecodedBatch) -> Option<Vec<u8>> {
    let mut writer = BatchWriter::default();
    for (offset, record) in (0..).zip(decoded.request.streams.iter().flat_map(|stream| &stream.records)) {
        let mut record = record.clone();
        reveal_text(&mut record, ClusterVersion::NEWEST);
        let fields = record.metadata.iter().map(|(name, value)| (name.as_str().to_owned(), value.as_str().to_owned()));
        let fields: Vec<_> = fields.collect();
        let stored = StoredMessage::new(record.timestamp, record.line.as_str(), &fields);
        stored.with_message(|message| writer.push(offset, message, usize::MAX));
    }
    decoded.request.refusals.is_empty().then(|| writer.finish())
}

pub(super) fn run(mutator: &mut Mutator, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let producer = mutator.one_in(2).then_some(Producer { id: 7, epoch: 0, sequence: i32::MAX.cast_unsigned() });
    let (original, codec) = (generate(mutator, producer), Compression::ALL[mutator.below(Compression::ALL.len())]);
    let (mut header, mut plain) = (original[..HEADER_BYTES].to_vec(), original[HEADER_BYTES..].to_vec());
    header[22] = codec as u8;
    let damage = mutator.below(6);
    match damage {
        0 | 1 => mutator.mutate(&mut plain, TOKENS, &[&original]),
        2 if mutator.one_in(2) => header[57..].copy_from_slice(&(mutator.number() as u32).to_be_bytes()),
        2 => mutator.mutate(&mut header, &[], &[]),
        _ => {}
    }
    let (kind, mut body) = compress(mutator, codec, &plain).expect("writing to memory cannot fail");
    if damage == 3 {
        mutator.mutate(&mut body, TOKENS, &[&plain]);
    }
    let mut batch = [header, body].concat();
    repair(&mut batch);
    current_input.input(kind, &batch);
    let (batch, is_intact) = (Bytes::from(batch), damage > 3);
    if mutator.one_in(4) {
        decode_within(&batch, 1 << mutator.below(22))?;
    }
    let Some(decoded) = decode_within(&batch, usize::MAX)? else {
        return if is_intact { Err("a valid batch was refused".to_owned()) } else { Ok(false) };
    };
    let Some(restored) = restore(&decoded) else { return Ok(false) };
    // The header has the first timestamp at byte 27.
    if is_intact && (restored[HEADER_BYTES..] != plain || restored[27..35] != original[27..35]) {
        return Err("a consumer would get other messages than were produced".to_owned());
    }
    // Timestamps that are too far apart are restored in several batches, which a producer may not send.
    let again = decode_within(&restored.into(), usize::MAX)?;
    if again.is_some_and(|again| again.request.streams != decoded.request.streams) {
        return Err("the restored messages are stored as other records".to_owned());
    }
    Ok(true)
}
