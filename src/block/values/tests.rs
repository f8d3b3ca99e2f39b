use proptest::prelude::*;

use super::super::frame::{BlockContainer, BlockFormat, BlockHeader, BlockWriter, Column};
use super::*;

static COLUMNS: ValueColumnIds = ValueColumnIds {
    of: [Column::Encodings, Column::Numbers, Column::Incompressible, Column::Indexes, Column::Hex],
    texts: StringStorage::Whole(Column::WordLengths, Column::Words),
    has_decimals: true,
};

fn block(columns: &[(Column, &[u8])]) -> Vec<u8> {
    let header = BlockHeader {
        format: BlockFormat::NEWEST,
        kind: 1,
        rows: 1,
        streams: 1,
        first_offset: 0,
        last_offset: 0,
        min_timestamp: 0,
        max_timestamp: 0,
        raw_bytes: 0,
    };
    BlockWriter::new(1, 0).block(&header, columns)
}

fn stored(block: Vec<u8>) -> ValuesReader {
    ValuesReader::new(&BlockContainer::open(block.into(), 1).unwrap(), &COLUMNS)
}

fn put(stores: &mut ValuesEncoder, column: &[String]) {
    let mut interner = ValueInterner::default();
    let values: Vec<PackedValue> = column.iter().map(|text| interner.value(text.as_bytes(), text.len())).collect();
    stores.put(&values, interner.pool());
}

fn round_trip(columns: &[Vec<String>]) -> (Vec<u8>, Vec<Vec<String>>) {
    let mut stores = ValuesEncoder::new(&COLUMNS, BlockFormat::NEWEST);
    let mut kinds = Vec::new();
    for column in columns {
        kinds.push(stores.write()[0].1.len());
        put(&mut stores, column);
    }
    let kinds = kinds.into_iter().map(|at| stores.write()[0].1[at]).collect();
    let stored = stored(block(&stores.write()));
    let mut cursor = EncodingCursor::new(&stored).unwrap();
    let read = columns.iter().map(|column| {
        let values = cursor.next_encoding(column.len()).unwrap().open(&stored, column.len()).unwrap();
        let (mut pool, mut unpacked) = (Vec::new(), Vec::new());
        values.decode_all(&mut pool, &mut unpacked).unwrap();
        let text = |at: usize| {
            let mut out = Vec::new();
            values.write(at, &mut out).unwrap();
            assert_eq!(unpacked[at].text(&pool), out);
            String::from_utf8(out).unwrap()
        };
        (0..column.len()).map(text).collect()
    });
    let read = read.collect();
    assert!(cursor.is_at_end());
    (kinds, read)
}

fn tag_of(kind: CharClass) -> u8 {
    STRING_TAGS.iter().find(|(_, of)| *of == kind).unwrap().0
}

fn texts(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

#[test]
fn values_get_the_expected_encoding_and_round_trip() {
    let random = |at: u64| at.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 8;
    let columns = [
        (CONSTANT, texts(&["a1", "a1"])),
        (NUMBERS, texts(&["0", "17", "9999999999999999999"])),
        (NUMBERS, texts(&["007", "118", "000"])),
        (DELTAS, (0..100).map(|at| (5_000_000 + at * 3).to_string()).collect()),
        (DICTIONARY, texts(&["one1", "two2", "one1", "two2", "one1", "two2", "one1", "one1"])),
        (tag_of(CharClass::Digits), texts(&["07", "8", "9"])),
        (tag_of(CharClass::Plain), texts(&["x1", "", "é3"])),
        (tag_of(CharClass::Quoted), texts(&["a\\n", "b c", "\\\\", "say \\\"x\\\""])),
        (tag_of(CharClass::Escaped), texts(&["a\\n", "\\x41", "b"])),
        (tag_of(CharClass::Escaped), texts(&["\\u00e9", "\\\\"])),
        (tag_of(CharClass::Escaped), texts(&["a\\", "\\\\"])),
        (tag_of(CharClass::Text), texts(&["a\n", "b\\c"])),
        (tag_of(CharClass::Digits), texts(&["12345678901234567890", "1"])),
        (DECIMALS, texts(&["12.5", "-0.125", "3"])),
        (DECIMALS, texts(&["1.50", "0.00", "10.25"])),
        (DECIMALS, texts(&["2.0", "2.25", "-999999999999999.001"])),
        (DECIMALS, texts(&["-1", "7"])),
        (tag_of(CharClass::Plain), texts(&["1.50", "2.5"])),
        (tag_of(CharClass::Plain), texts(&["-0.0", "2.5"])),
        (tag_of(CharClass::Plain), texts(&["1.", "2.5"])),
        (tag_of(CharClass::Plain), texts(&["01.5", "2.5"])),
        (tag_of(CharClass::Plain), texts(&["1234567890", "0.123456789"])),
        (HEX, texts(&["00c0ffee0", "1234567ab", "fffffffff"])),
        (
            PARTIAL_DICTIONARY,
            (0..400).map(|at| if at % 2 == 0 { "7".repeat(15) } else { random(at).to_string() }).collect(),
        ),
    ];
    let (kinds, read) = round_trip(&columns.iter().map(|(_, column)| column.clone()).collect::<Vec<_>>());
    assert_eq!(kinds, columns.iter().map(|(kind, _)| *kind).collect::<Vec<_>>());
    assert_eq!(read, columns.map(|(_, column)| column));
}

#[test]
fn reading_one_variable_does_not_read_the_frames_of_others() {
    const VALUES: usize = 3_000;
    let (mut stores, mut columns) = (ValuesEncoder::new(&COLUMNS, BlockFormat::NEWEST), Vec::new());
    for variable in 0..5 {
        let column: Vec<String> = (0..VALUES).map(|at| (variable + at * at % 60_013).to_string()).collect();
        put(&mut stores, &column);
        columns.push(column);
    }
    let mut block = block(&stores.write());
    *block.last_mut().unwrap() ^= 1;
    let stored = stored(block);
    let mut cursor = EncodingCursor::new(&stored).unwrap();
    for (number, column) in columns.iter().enumerate() {
        let values = cursor.next_encoding(VALUES).unwrap().open(&stored, VALUES);
        if number == 4 {
            assert!(
                matches!(values, Err(BlockError::Checksum { .. })),
                "the corrupted last byte belongs to this variable"
            );
            continue;
        }
        let (values, mut last) = (values.unwrap(), Vec::new());
        values.write(VALUES - 1, &mut last).unwrap();
        assert_eq!(last, column[VALUES - 1].as_bytes());
    }
}

#[test]
fn extreme_alternating_integers_round_trip() {
    let column: Vec<String> = (0..300_u64).map(|at| (at % 2 * 9_999_999_999_999_999_998 + at).to_string()).collect();
    assert_eq!(round_trip(std::slice::from_ref(&column)).1, [column]);
}

proptest! {
    #[test]
    fn a_search_of_hex_values_finds_whole_ones_and_parts(
        column in prop::collection::vec("[0a]{4}f", 2..20), needles in prop::collection::vec("[0a]{0,4}[fg]", 1..4),
    ) {
        let mut stores = ValuesEncoder::new(&COLUMNS, BlockFormat::NEWEST);
        put(&mut stores, &column);
        let stored = stored(block(&stores.write()));
        let encoding = EncodingCursor::new(&stored).unwrap().next_encoding(column.len()).unwrap();
        let hint = ValueSearchHint::Contains(text::NumericSearchHints::of(needles.iter().map(String::as_bytes)));
        let matches = |value: &[u8]| needles.iter().any(|needle| value.ends_with(needle.as_bytes()));
        let mut found = encoding.find_hits(&stored, column.len(), None, hint, &|value| matches(value).into()).unwrap();
        found.sort_unstable();
        prop_assert!(found.iter().map(|(at, _)| *at).eq((0..column.len()).filter(|at| matches(column[*at].as_bytes()))));
    }

    #[test]
    fn arbitrary_values_round_trip(columns in prop::collection::vec(
        prop_oneof![
            prop::collection::vec("[0-9]{1,20}", 1..40),
            prop::collection::vec("[0-9]{3}", 1..40),
            prop::collection::vec("-?[0-2]{1,2}(\\.[0-2]{1,3})?", 1..4),
            prop::collection::vec("[0-9a-f]{5}", 1..40),
            prop::collection::vec("[ab]{1,2}", 1..40),
            prop::collection::vec(prop_oneof!["[ab]{9}", "[0-9]{9}"], 1..200),
            prop::collection::vec(any::<String>(), 1..40),
        ], 0..6)) {
        let (_, read) = round_trip(&columns);
        prop_assert_eq!(read, columns);
    }

    #[test]
    fn arbitrary_columns_never_panic(
        columns in prop::collection::vec(prop::collection::vec(prop_oneof![0_u8..12, any::<u8>()], 0..40), 7),
        count in 1_usize..20,
    ) {
        let of = COLUMNS.of.into_iter().chain([Column::WordLengths, Column::Words]);
        let stored = stored(block(&of.zip(columns.iter().map(Vec::as_slice)).collect::<Vec<_>>()));
        let mut cursor = EncodingCursor::new(&stored).unwrap();
        while let Ok(shape) = cursor.next_encoding(count) {
            if let Ok(values) = shape.open(&stored, count) {
                let _ = values.decode_all(&mut Vec::new(), &mut Vec::new());
                let _ = (0..count).try_for_each(|at| values.write(at, &mut Vec::new()));
            }
        }
    }
}
