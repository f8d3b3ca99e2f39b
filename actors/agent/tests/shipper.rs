//! The shipper between a real file and a scripted node.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::sync::Arc;
use std::time::Duration;

use millpond_agent::shipper::{LegacyCheckpoint, Shipper, ShipperEvent, ShipperSettings};
use millpond_agent::sources::{FileSettings, SourceSettings};
use millpond_agent::spool::{Spool, SpoolOptions};
use millpond_client::Client;
use millpond_storage::lossy::LossyDisk;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

struct Push {
    key: String,
    /// The decompressed body.
    text: String,
    connection: BufReader<TcpStream>,
}

impl Push {
    async fn answer(mut self, status: u16, text: &str) {
        let response =
            format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{text}", text.len());
        self.connection.write_all(response.as_bytes()).await.unwrap();
    }
}

struct World {
    dir: TempDir,
    disk: LossyDisk,
    node: TcpListener,
    shipper: Arc<Shipper>,
    events: mpsc::UnboundedReceiver<ShipperEvent>,
}

fn open_spool(disk: &LossyDisk) -> Spool {
    Spool::open(Arc::new(disk.clone()), SpoolOptions::with_limit(1 << 20), 1).unwrap().0
}

fn dir_with_log() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("app.log"), "first\nsecond\n").unwrap();
    dir
}

impl World {
    /// Ships `app.log` of `dir`, from the checkpoint `app.json` if there is one.
    async fn start(dir: TempDir) -> Self {
        let (disk, node) = (LossyDisk::new(0), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let client = Client::builder([format!("http://{}", node.local_addr().unwrap())]);
        let client = client.request_timeout(WAIT_TIMEOUT).retry_for(Duration::MAX).retry_unauthorized(true);
        let followed = dir.path().join("app.log");
        let (paths, mut files) = (vec![followed.to_str().unwrap().to_owned()], FileSettings::default());
        (files.paths, files.is_literal, files.parsing.multiline) = (paths, true, Some("off".parse().unwrap()));
        let settings = ShipperSettings {
            sources: SourceSettings { files: vec![files], ..SourceSettings::default() },
            checkpoints: vec![LegacyCheckpoint { followed, file: dir.path().join("app.json") }],
            waits_at_stream_limit: false,
        };
        let (report, events) = mpsc::unbounded_channel();
        let report = move |event| drop(report.send(event));
        let shipper = Shipper::new(settings, open_spool(&disk), client.build().unwrap(), report).unwrap();
        tokio::spawn(Arc::clone(&shipper).read());
        tokio::spawn(Arc::clone(&shipper).send());
        Self { dir, disk, node, shipper, events }
    }

    async fn next_push(&self) -> Push {
        let mut connection = BufReader::new(timeout(WAIT_TIMEOUT, self.node.accept()).await.unwrap().unwrap().0);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert!(connection.read_line(&mut head).await.unwrap() > 0, "{head}");
        }
        let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)).unwrap().to_owned();
        let mut body = vec![0; header("content-length: ").parse().unwrap()];
        connection.read_exact(&mut body).await.unwrap();
        let text = String::from_utf8_lossy(&snap::raw::Decoder::new().decompress_vec(&body).unwrap()).into_owned();
        Push { key: header("idempotency-key: "), text, connection }
    }

    /// Returns the next event that does not depend on the speed of the test.
    async fn next_event(&mut self) -> ShipperEvent {
        loop {
            let event = timeout(WAIT_TIMEOUT, self.events.recv()).await.unwrap().unwrap();
            if !matches!(event, ShipperEvent::Stalled { .. } | ShipperEvent::Recovered) {
                return event;
            }
        }
    }

    /// Waits until the cluster has answered for this many records, shuts down, and returns the records that a restart would send.
    async fn finish(&self, sent: u64, refused: u64) -> u64 {
        let counts = || (self.shipper.status().sent_records, self.shipper.status().refused_records);
        let mut poll = tokio::time::interval(Duration::from_millis(10));
        let counted = async {
            while counts() != (sent, refused) {
                poll.tick().await;
            }
        };
        assert!(timeout(WAIT_TIMEOUT, counted).await.is_ok(), "{:?}", counts());
        self.shipper.shut_down().await;
        open_spool(&self.disk.crash_image(0, "")).usage().records
    }
}

#[tokio::test]
async fn a_batch_is_sent_unchanged_until_it_is_stored() {
    let world = World::start(dir_with_log()).await;
    let lost = world.next_push().await;
    let expected = (lost.key.clone(), lost.text.clone());
    drop(lost);
    for status in [429, 401, 204] {
        let push = world.next_push().await;
        assert_eq!((push.key.clone(), push.text.clone()), expected);
        push.answer(status, "").await;
    }
    assert_eq!(world.finish(2, 0).await, 0);
}

#[tokio::test]
async fn rejected_records_are_counted_and_reported_with_the_reason() {
    let mut world = World::start(dir_with_log()).await;
    world.next_push().await.answer(400, "1 records stored, 1 records refused: too old").await;
    let event = world.next_event().await;
    assert!(matches!(&event, ShipperEvent::Rejected { rejected: 1, message, .. } if message.ends_with("too old")));
    assert_eq!(world.finish(1, 1).await, 0);
}

#[tokio::test]
async fn a_400_discards_a_whole_batch_only_if_an_empty_request_is_accepted() {
    let mut world = World::start(dir_with_log()).await;
    for status_of_empty in [400, 204] {
        let push = world.next_push().await;
        assert!(push.text.contains("first"));
        push.answer(400, "no").await;
        let empty = world.next_push().await;
        assert_eq!(empty.text, "");
        empty.answer(status_of_empty, "").await;
    }
    assert!(matches!(world.next_event().await, ShipperEvent::Refused { .. }));
    assert_eq!(world.finish(0, 2).await, 0);
}

#[tokio::test]
async fn a_checkpoint_of_an_earlier_release_is_continued_and_deleted() {
    use std::os::unix::fs::MetadataExt as _;
    let dir = dir_with_log();
    let file = dir.path().join("app.log").metadata().unwrap();
    let saved = format!(r#"[{{"device":{},"inode":{},"offset":6,"mark":"66697273740a"}}]"#, file.dev(), file.ino());
    std::fs::write(dir.path().join("app.json"), saved).unwrap();
    let world = World::start(dir).await;
    let push = world.next_push().await;
    assert!(push.text.contains("second") && !push.text.contains("first"), "{}", push.text);
    push.answer(204, "").await;
    assert_eq!(world.finish(1, 0).await, 0);
    assert!(!world.dir.path().join("app.json").exists());
}
