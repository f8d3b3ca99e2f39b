//! Decompresses request bodies: content encodings, and the snappy block of a Loki push.
//!
//! Every allocation is checked first, against both `REQUEST_DECOMPRESSED_BYTES_MAX` and the caller's available memory. The compression ratio is
//! not limited, because legitimate data such as a repeated stack trace compresses extremely well.

use std::io::{BufRead, BufReader, Read};

use bytes::Bytes;
use flate2::bufread::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use flate2::{Decompress, FlushDecompress, Status};
use millpond_base::limits::{DECOMPRESS_CHUNK_BYTES, REQUEST_DECOMPRESSED_BYTES_MAX, REQUEST_ZSTD_WINDOW_LOG_MAX};

use super::{ProtocolError, RequestBodyFormat};

/// A supported `Content-Encoding`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContentEncoding {
    /// No compression.
    Identity,
    /// One or more gzip members.
    Gzip,
    /// Raw DEFLATE, as Loki accepts, or zlib-wrapped DEFLATE, as RFC 9110 specifies.
    Deflate,
    /// One or more zstd frames.
    Zstd,
    /// A snappy block or a framed snappy stream. Loki ignores this encoding, so its clients also send it with plain bodies.
    Snappy,
}

impl ContentEncoding {
    /// Parses the header. A missing header means identity. Lists of encodings are not supported.
    pub fn from_header(header: Option<&str>) -> Result<Self, ProtocolError> {
        let name = header.unwrap_or("").trim();
        let is = |other: &str| name.eq_ignore_ascii_case(other);
        match () {
            () if name.is_empty() || is("identity") => Ok(Self::Identity),
            () if is("gzip") || is("x-gzip") => Ok(Self::Gzip),
            () if is("deflate") || is("zlib") => Ok(Self::Deflate),
            () if is("zstd") => Ok(Self::Zstd),
            () if is("snappy") || is("x-snappy-framed") => Ok(Self::Snappy),
            () => Err(ProtocolError::UnknownEncoding { name: name.chars().take(64).collect() }),
        }
    }
}

/// A callback that reserves this many more bytes of memory, or returns false if it cannot.
pub type MemoryReservationCallback<'a> = &'a mut dyn FnMut(usize) -> bool;

/// Removes the content encoding and, for Loki protobuf, the snappy compression. Reserves memory through `reserve_memory` before allocating it.
///
/// # Errors
/// If the body is corrupt, exceeds the decompressed size limit, or needs more memory than `reserve_memory` grants.
pub fn decompress_body(
    kind: RequestBodyFormat,
    encoding: ContentEncoding,
    body: Bytes,
    reserve_memory: MemoryReservationCallback<'_>,
) -> Result<Bytes, ProtocolError> {
    let (encoding, body) = if kind == RequestBodyFormat::OtlpGrpc { grpc(encoding, &body)? } else { (encoding, body) };
    let body = match encoding {
        ContentEncoding::Identity | ContentEncoding::Snappy if body.len() > REQUEST_DECOMPRESSED_BYTES_MAX => {
            return Err(TOO_LARGE);
        }
        ContentEncoding::Identity => body,
        ContentEncoding::Gzip => read_bounded(MultiGzDecoder::new(&*body), "gzip", reserve_memory)?,
        ContentEncoding::Deflate => deflate(&body, reserve_memory)?,
        ContentEncoding::Zstd => zstd(&body, reserve_memory)?,
        ContentEncoding::Snappy if kind == RequestBodyFormat::LokiProtobuf => {
            return snappy_push(&body, reserve_memory);
        }
        ContentEncoding::Snappy if body.starts_with(SNAPPY_STREAM_START) => snappy_stream(&body, reserve_memory)?,
        ContentEncoding::Snappy => snappy_or_plain(body, reserve_memory)?,
    };
    if kind == RequestBodyFormat::LokiProtobuf { snappy(&body, reserve_memory) } else { Ok(body) }
}

/// Extracts the single message of a gRPC call and its encoding. The prefix is a one-byte compression flag and a four-byte length.
fn grpc(encoding: ContentEncoding, body: &Bytes) -> Result<(ContentEncoding, Bytes), ProtocolError> {
    let framed = body
        .split_first_chunk::<5>()
        .filter(|([_, length @ ..], rest)| u32::from_be_bytes(*length) as usize == rest.len());
    match framed {
        Some(([0, ..], _)) => Ok((ContentEncoding::Identity, body.slice(5..))),
        Some(([1, ..], _)) if encoding != ContentEncoding::Identity => Ok((encoding, body.slice(5..))),
        _ => Err(damaged("gRPC", "expected exactly one message, uncompressed or in gzip, deflate, zstd or snappy")),
    }
}

pub(super) const TOO_LARGE: ProtocolError =
    ProtocolError::TooLarge { what: "bytes after decompression", bound: REQUEST_DECOMPRESSED_BYTES_MAX };

pub(super) fn damaged(encoding: &'static str, what: impl ToString) -> ProtocolError {
    ProtocolError::Corrupt { encoding, what: what.to_string() }
}

/// Grows the output buffer after reserving the memory.
fn reserve(decompressed: &mut Vec<u8>, reserve_memory: MemoryReservationCallback<'_>) -> Result<(), ProtocolError> {
    // Double the output buffer each time, to limit copying.
    let more =
        decompressed.len().max(DECOMPRESS_CHUNK_BYTES).min(REQUEST_DECOMPRESSED_BYTES_MAX + 1 - decompressed.len());
    if !reserve_memory(more) {
        return Err(ProtocolError::OutOfMemory);
    }
    decompressed.reserve_exact(more);
    Ok(())
}

pub(super) fn zstd(body: &[u8], reserve_memory: MemoryReservationCallback<'_>) -> Result<Bytes, ProtocolError> {
    if let Ok(Some(size)) = zstd::zstd_safe::get_frame_content_size(body)
        && size > REQUEST_DECOMPRESSED_BYTES_MAX as u64
    {
        return Err(TOO_LARGE);
    }
    read_bounded(zstd_decoder(body)?, "zstd", reserve_memory)
}

fn zstd_decoder<R: BufRead>(from: R) -> Result<zstd::stream::read::Decoder<'static, R>, ProtocolError> {
    let mut decoder = zstd::stream::read::Decoder::with_buffer(from).map_err(|error| damaged("zstd", error))?;
    decoder.window_log_max(REQUEST_ZSTD_WINDOW_LOG_MAX).map_err(|error| damaged("zstd", error))?;
    Ok(decoder)
}

/// Returns a streaming decompressor. The caller must limit how much it reads.
pub(super) fn stream(
    encoding: ContentEncoding,
    from: Box<dyn Read + Send>,
) -> Result<Box<dyn Read + Send>, ProtocolError> {
    let mut from = BufReader::with_capacity(DECOMPRESS_CHUNK_BYTES, from);
    Ok(match encoding {
        // Streaming decompression is only used for Fluent messages, and that protocol does not support snappy.
        ContentEncoding::Identity | ContentEncoding::Snappy => Box::new(from),
        ContentEncoding::Gzip => Box::new(MultiGzDecoder::new(from)),
        ContentEncoding::Deflate if from.fill_buf().is_ok_and(is_zlib) => Box::new(ZlibDecoder::new(from)),
        ContentEncoding::Deflate => Box::new(DeflateDecoder::new(from)),
        ContentEncoding::Zstd => Box::new(zstd_decoder(from)?),
    })
}

pub(super) fn read_bounded(
    mut reader: impl Read,
    encoding: &'static str,
    reserve_memory: MemoryReservationCallback<'_>,
) -> Result<Bytes, ProtocolError> {
    let mut decompressed = Vec::new();
    loop {
        reserve(&mut decompressed, reserve_memory)?;
        let free = (decompressed.capacity() - decompressed.len()) as u64;
        let read =
            reader.by_ref().take(free).read_to_end(&mut decompressed).map_err(|error| damaged(encoding, error))?;
        if decompressed.len() > REQUEST_DECOMPRESSED_BYTES_MAX {
            return Err(TOO_LARGE);
        }
        if (read as u64) < free {
            return Ok(decompressed.into());
        }
    }
}

/// Distinguishes zlib from raw DEFLATE by the header's check bits. As raw DEFLATE, the first byte would be a stored block with padding that
/// no encoder writes.
fn is_zlib(body: &[u8]) -> bool {
    body.len() >= 2
        && body[0] & 0x0f == 8
        && body[0] >> 4 <= 7
        && (usize::from(body[0]) << 8 | usize::from(body[1])) % 31 == 0
}

fn deflate(body: &[u8], reserve_memory: MemoryReservationCallback<'_>) -> Result<Bytes, ProtocolError> {
    let mut stream = Decompress::new(is_zlib(body));
    let mut decompressed = Vec::new();
    reserve(&mut decompressed, reserve_memory)?;
    loop {
        let before = (stream.total_in(), stream.total_out());
        let rest = usize::try_from(before.0).ok().and_then(|read| body.get(read..)).unwrap_or_default();
        let status = stream.decompress_vec(rest, &mut decompressed, FlushDecompress::None);
        if decompressed.len() > REQUEST_DECOMPRESSED_BYTES_MAX {
            return Err(TOO_LARGE);
        }
        match status.map_err(|error| damaged("deflate", error))? {
            Status::StreamEnd if stream.total_in() == body.len() as u64 => return Ok(decompressed.into()),
            Status::StreamEnd => return Err(damaged("deflate", "trailing data after the end of the stream")),
            Status::Ok | Status::BufError if decompressed.len() == decompressed.capacity() => {
                reserve(&mut decompressed, reserve_memory)?
            }
            Status::Ok | Status::BufError if before == (stream.total_in(), stream.total_out()) => {
                return Err(damaged("deflate", "the stream is truncated"));
            }
            Status::Ok | Status::BufError => {}
        }
    }
}

/// Decompresses a snappy block, validating its declared length before allocating.
pub(super) fn snappy(body: &[u8], reserve_memory: MemoryReservationCallback<'_>) -> Result<Bytes, ProtocolError> {
    if body.is_empty() {
        return Err(damaged("snappy", "the block is empty"));
    }
    let length = snap::raw::decompress_len(body).map_err(|error| damaged("snappy", error))?;
    if length > REQUEST_DECOMPRESSED_BYTES_MAX || length > body.len().saturating_mul(SNAPPY_RATIO_MAX) {
        return Err(TOO_LARGE);
    }
    if !reserve_memory(length) {
        return Err(ProtocolError::OutOfMemory);
    }
    let decompressed = snap::raw::Decoder::new().decompress_vec(body).map_err(|error| damaged("snappy", error))?;
    Ok(decompressed.into())
}

fn snappy_stream(body: &[u8], reserve_memory: MemoryReservationCallback<'_>) -> Result<Bytes, ProtocolError> {
    read_bounded(snap::read::FrameDecoder::new(body), "snappy", reserve_memory)
}

/// Decompresses a Loki protobuf push with `Content-Encoding: snappy`. The header usually describes the push's own compression, but a
/// generic HTTP client compresses the body a second time.
fn snappy_push(body: &[u8], reserve_memory: MemoryReservationCallback<'_>) -> Result<Bytes, ProtocolError> {
    let inner = if body.starts_with(SNAPPY_STREAM_START) {
        snappy_stream(body, reserve_memory)
    } else {
        snappy(body, reserve_memory)
    }?;
    if inner.first() == Some(&PUSH_STREAMS_TAG) { Ok(inner) } else { snappy_or_plain(inner, reserve_memory) }
}

/// Decompresses a snappy block. A block has no signature, so a body that is not a valid block is taken to be uncompressed.
fn snappy_or_plain(body: Bytes, reserve_memory: MemoryReservationCallback<'_>) -> Result<Bytes, ProtocolError> {
    if !may_be_snappy(&body) {
        return Ok(body);
    }
    match snappy(&body, reserve_memory) {
        Err(ProtocolError::Corrupt { .. }) => Ok(body),
        decompressed => decompressed,
    }
}

/// Returns true if a snappy encoder could have produced `body`. This keeps plain text from being rejected for the length that its first
/// bytes appear to declare, or from being decoded because it happens to be a valid snappy block.
fn may_be_snappy(body: &[u8]) -> bool {
    let Ok(length) = snap::raw::decompress_len(body) else { return false };
    if std::str::from_utf8(body).is_ok() {
        // Only short snappy blocks can be valid UTF-8. They are at most two bytes (a length and a tag) longer than their input.
        return length < 0x80 && body.len() <= length + 2;
    }
    length <= body.len().saturating_mul(SNAPPY_RATIO_MAX)
}

/// The stream identifier that starts the snappy framing format. No valid block starts with it.
const SNAPPY_STREAM_START: &[u8] = b"\xff\x06\x00\x00sNaPpY";
/// The protobuf tag of `PushRequest.streams`.
const PUSH_STREAMS_TAG: u8 = 0x0a;
/// An upper bound on snappy's expansion ratio: a three-byte element yields at most 64 bytes.
const SNAPPY_RATIO_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::{DeflateEncoder, GzEncoder, ZlibEncoder};
    use proptest::prelude::*;

    use super::*;

    fn decompress_unlimited(
        kind: RequestBodyFormat,
        encoding: ContentEncoding,
        body: Bytes,
    ) -> Result<Bytes, ProtocolError> {
        decompress_body(kind, encoding, body, &mut |_| true)
    }

    const ENCODINGS: [ContentEncoding; 4] =
        [ContentEncoding::Identity, ContentEncoding::Gzip, ContentEncoding::Deflate, ContentEncoding::Zstd];

    fn compress(encoding: ContentEncoding, body: &[u8]) -> Bytes {
        match encoding {
            ContentEncoding::Identity => body.to_vec(),
            ContentEncoding::Gzip => {
                let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
                encoder.write_all(body).unwrap();
                encoder.finish().unwrap()
            }
            ContentEncoding::Deflate => {
                let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
                encoder.write_all(body).unwrap();
                encoder.finish().unwrap()
            }
            ContentEncoding::Zstd => zstd::encode_all(body, 1).unwrap(),
            ContentEncoding::Snappy => snap::raw::Encoder::new().compress_vec(body).unwrap(),
        }
        .into()
    }

    fn framed(body: &[u8]) -> Bytes {
        let mut encoder = snap::write::FrameEncoder::new(Vec::new());
        encoder.write_all(body).unwrap();
        encoder.into_inner().unwrap().into()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn every_encoding_round_trips(body in proptest::collection::vec(any::<u8>(), 0..4096)) {
            for encoding in ENCODINGS {
                prop_assert_eq!(&decompress_unlimited(RequestBodyFormat::Json, encoding, compress(encoding, &body)).unwrap()[..], &body[..]);
                let block = snap::raw::Encoder::new().compress_vec(&body).unwrap();
                let sent = compress(encoding, &block);
                prop_assert_eq!(&decompress_unlimited(RequestBodyFormat::LokiProtobuf, encoding, sent).unwrap()[..], &body[..]);
            }
            let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(&body).unwrap();
            let sent = encoder.finish().unwrap().into();
            prop_assert_eq!(&decompress_unlimited(RequestBodyFormat::Json, ContentEncoding::Deflate, sent).unwrap()[..], &body[..]);
        }

        #[test]
        fn snappy_block_and_stream_formats_round_trip(body in "[a-c]{0,200}|[ -~]{0,200}|.{0,2000}") {
            for sent in [compress(ContentEncoding::Snappy, body.as_bytes()), framed(body.as_bytes())] {
                prop_assert_eq!(decompress_unlimited(RequestBodyFormat::Records, ContentEncoding::Snappy, sent).unwrap(), body.as_bytes());
            }
        }

        #[test]
        fn arbitrary_bytes_never_panic(body in proptest::collection::vec(any::<u8>(), 0..512)) {
            for encoding in ENCODINGS.into_iter().chain([ContentEncoding::Snappy]) {
                for kind in [RequestBodyFormat::Json, RequestBodyFormat::LokiProtobuf] {
                    let _ = decompress_unlimited(kind, encoding, body.clone().into());
                }
            }
        }

        #[test]
        fn truncated_body_is_rejected(body in proptest::collection::vec(any::<u8>(), 1..512), cut in 1_usize..64) {
            for encoding in [ContentEncoding::Gzip, ContentEncoding::Deflate, ContentEncoding::Zstd] {
                let whole = compress(encoding, &body);
                let kept = whole.len().saturating_sub(cut).max(1);
                prop_assert!(decompress_unlimited(RequestBodyFormat::Json, encoding, whole.slice(..kept)).is_err());
            }
        }
    }

    #[test]
    fn a_push_in_protobuf_may_be_compressed_with_snappy_once_or_twice() {
        let push = b"\x0a\x09\x0a\x07{a=\"b\"}";
        let block = compress(ContentEncoding::Snappy, push);
        for sent in [framed(push), framed(&block), compress(ContentEncoding::Snappy, &block), block] {
            assert_eq!(
                decompress_unlimited(RequestBodyFormat::LokiProtobuf, ContentEncoding::Snappy, sent).unwrap(),
                &push[..]
            );
        }
    }

    #[test]
    fn plain_body_declared_as_snappy_is_unchanged() {
        // Plain text that is also a valid snappy block: `{` declares a length of 123 bytes, and each `|` starts a 32-byte literal.
        let valid_block = format!("{{|{0}|{0}|{0}h{1}", "a".repeat(32), "a".repeat(27));
        assert!(snap::raw::Decoder::new().decompress_vec(valid_block.as_bytes()).is_ok());
        let declares_too_much = format!("\u{feff}{}", "text\n".repeat(1 << 20));
        let bodies: [&[u8]; 5] = [
            b"",
            br#"{"streams":[]}"#,
            b"\xc4\xd6\xdc in Latin-1",
            valid_block.as_bytes(),
            declares_too_much.as_bytes(),
        ];
        for body in bodies {
            assert!(
                decompress_unlimited(RequestBodyFormat::Records, ContentEncoding::Snappy, Bytes::copy_from_slice(body))
                    .unwrap()
                    == body
            );
        }
    }

    #[test]
    fn truncated_snappy_stream_is_rejected() {
        let whole = framed(b"one line\nand another\n");
        let refused =
            decompress_unlimited(RequestBodyFormat::Records, ContentEncoding::Snappy, whole.slice(..whole.len() - 1))
                .unwrap_err();
        assert!(matches!(refused, ProtocolError::Corrupt { .. }), "{refused}");
    }

    #[test]
    fn decompression_bombs_are_rejected_as_too_large() {
        let zeros = vec![0; REQUEST_DECOMPRESSED_BYTES_MAX + 1];
        assert_eq!(
            decompress_unlimited(RequestBodyFormat::Json, ContentEncoding::Snappy, framed(&zeros)),
            Err(TOO_LARGE)
        );
        for encoding in
            [ContentEncoding::Gzip, ContentEncoding::Deflate, ContentEncoding::Zstd, ContentEncoding::Snappy]
        {
            let refused =
                decompress_unlimited(RequestBodyFormat::Json, encoding, compress(encoding, &zeros)).unwrap_err();
            assert!(matches!(refused, ProtocolError::TooLarge { .. }), "{encoding:?}: {refused}");
        }
    }

    #[test]
    fn high_compression_ratio_is_accepted() {
        let trace = "at com.example.Service.handle(Service.java:42)\n".repeat(800 * 60);
        for encoding in [ContentEncoding::Gzip, ContentEncoding::Deflate, ContentEncoding::Zstd] {
            let sent = compress(encoding, trace.as_bytes());
            assert!(sent.len() * 100 < trace.len(), "{encoding:?}");
            assert_eq!(
                decompress_unlimited(RequestBodyFormat::Json, encoding, sent).unwrap(),
                trace.as_bytes(),
                "{encoding:?}"
            );
        }
    }

    #[test]
    fn decompression_fails_if_memory_cannot_be_reserved() {
        let lines = vec![b'a'; 4 << 20];
        let block = snap::raw::Encoder::new().compress_vec(&lines).unwrap();
        for (kind, encoding, sent) in [
            (RequestBodyFormat::Json, ContentEncoding::Gzip, compress(ContentEncoding::Gzip, &lines)),
            (RequestBodyFormat::Json, ContentEncoding::Deflate, compress(ContentEncoding::Deflate, &lines)),
            (RequestBodyFormat::Json, ContentEncoding::Zstd, compress(ContentEncoding::Zstd, &lines)),
            (RequestBodyFormat::Json, ContentEncoding::Snappy, compress(ContentEncoding::Snappy, &lines)),
            (RequestBodyFormat::Json, ContentEncoding::Snappy, framed(&lines)),
            (RequestBodyFormat::LokiProtobuf, ContentEncoding::Identity, block.into()),
        ] {
            let reserve_memory = |left: usize| {
                let mut left = left;
                decompress_body(kind, encoding, sent.clone(), &mut |more| {
                    let fits = more <= left;
                    left -= if fits { more } else { 0 };
                    fits
                })
            };
            assert_eq!(reserve_memory(3 << 20), Err(ProtocolError::OutOfMemory), "{encoding:?}");
            assert_eq!(reserve_memory(9 << 20).map(|decompressed| decompressed.len()), Ok(4 << 20), "{encoding:?}");
        }
    }

    #[test]
    fn snappy_header_with_an_excessive_length_is_rejected() {
        let claims_4_gib = Bytes::from_static(&[0xff, 0xff, 0xff, 0xff, 0x0f, 0x00]);
        let refused =
            decompress_unlimited(RequestBodyFormat::LokiProtobuf, ContentEncoding::Identity, claims_4_gib).unwrap_err();
        assert!(matches!(refused, ProtocolError::TooLarge { .. }), "{refused}");
    }

    #[test]
    fn zstd_frame_with_an_excessive_size_or_window_is_rejected() {
        let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), 1).unwrap();
        encoder.window_log(27).unwrap();
        encoder.write_all(&vec![1; 4 << 20]).unwrap();
        let wide = encoder.finish().unwrap();
        assert!(decompress_unlimited(RequestBodyFormat::Json, ContentEncoding::Zstd, wide.into()).is_err());
        let oversized = zstd::bulk::compress(&vec![0; 65 << 20], 1).unwrap();
        let refused =
            decompress_unlimited(RequestBodyFormat::Json, ContentEncoding::Zstd, oversized.into()).unwrap_err();
        assert!(matches!(refused, ProtocolError::TooLarge { .. }), "{refused}");
    }

    #[test]
    fn trailing_data_after_a_deflate_stream_is_rejected() {
        let mut body = compress(ContentEncoding::Deflate, b"hello").to_vec();
        body.push(0);
        assert!(decompress_unlimited(RequestBodyFormat::Json, ContentEncoding::Deflate, body.into()).is_err());
    }

    #[test]
    fn content_encoding_header_is_parsed_or_rejected() {
        assert_eq!(ContentEncoding::from_header(None).unwrap(), ContentEncoding::Identity);
        assert_eq!(ContentEncoding::from_header(Some(" SNAPPY ")).unwrap(), ContentEncoding::Snappy);
        assert_eq!(ContentEncoding::from_header(Some("GZip")).unwrap(), ContentEncoding::Gzip);
        assert_eq!(ContentEncoding::from_header(Some("deflate")).unwrap(), ContentEncoding::Deflate);
        assert_eq!(ContentEncoding::from_header(Some("zstd")).unwrap(), ContentEncoding::Zstd);
        for bad in ["br", "gzip, gzip", "compress"] {
            assert!(
                matches!(ContentEncoding::from_header(Some(bad)), Err(ProtocolError::UnknownEncoding { .. })),
                "{bad}"
            );
        }
    }
}
