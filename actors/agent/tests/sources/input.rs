//! Reading whole files, as plain `send` does.

use std::io::Write;

use millpond_agent::input::{InputLogLine, LineGenerator, default_reader, read_all};

fn read(text: &str) -> Vec<InputLogLine> {
    let mut reader = default_reader(0);
    reader.feed(text.to_owned().into());
    reader.end();
    std::iter::from_fn(|| reader.next_entry()).flatten().map(InputLogLine::from).collect()
}

#[test]
fn an_object_becomes_labels_time_text_and_metadata() {
    let got =
        read(r#"{"ts":"2001-09-09T01:46:41.5Z","service":"api","host":"a","level":50,"message":"hi","status":200}"#);
    let labels = vec![("host".into(), "a".into()), ("service_name".into(), "api".into())];
    let metadata = [("service", "api"), ("level", "50"), ("status", "200")];
    let metadata = metadata.map(|(name, value)| (name.into(), value.into())).into();
    let (timestamp, message_key) = (Some(1_000_000_001_500_000_000), Some("message".into()));
    assert_eq!(got, [InputLogLine { labels, timestamp, text: "hi".into(), message_key, metadata }]);
}

#[test]
fn compressed_files_read_as_the_plain_ones() {
    let dir = tempfile::tempdir().unwrap();
    let text = "first\nsecond\n";
    let mut gz = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    let mut bz = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
    gz.write_all(text.as_bytes()).unwrap();
    bz.write_all(text.as_bytes()).unwrap();
    let zst = zstd::encode_all(text.as_bytes(), 1).unwrap();
    // The file extensions are deliberately wrong: the compression format must be detected from the content.
    for (name, bytes) in [("a", gz.finish().unwrap()), ("b.gz", zst), ("c.log", bz.finish().unwrap())] {
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(read_all(&path, usize::MAX).unwrap(), read(text));
    }
    let path = dir.path().join("image.log");
    std::fs::write(&path, b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR").unwrap();
    assert!(read_all(&path, usize::MAX).unwrap_err().to_string().contains("image"));
}

#[test]
fn the_same_seed_generates_the_same_lines() {
    assert_eq!(LineGenerator::new(7).lines(100), LineGenerator::new(7).lines(100));
    assert_ne!(LineGenerator::new(7).lines(100), LineGenerator::new(8).lines(100));
}

#[test]
fn the_zero_bytes_that_copytruncate_leaves_are_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.log");
    let text = "{\"msg\":\"first\"}\nsecond\n";
    let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    for (zeros, bytes) in [(1, text.as_bytes()), (65_537, text.as_bytes()), (3 << 20, text.as_bytes()), (65_536, &wide)]
    {
        std::fs::write(&path, [&vec![0; zeros], bytes].concat()).unwrap();
        assert_eq!(read_all(&path, usize::MAX).unwrap(), read(text), "after {zeros} zeros");
    }
    std::fs::write(&path, [0; 100]).unwrap();
    assert!(read_all(&path, usize::MAX).unwrap_err().to_string().contains("not text"));
}
