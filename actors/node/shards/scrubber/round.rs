//! One scrub round: reads all of a replica's files in offset order, within the node's rate limit, and compares them with the other replicas.

use millpond_core::entry::{BundleMeta, SegmentMeta, spans};
use millpond_core::id::{Offset, ShardId};
use millpond_core::limits;
use millpond_core::storage::disk::Disk;
use millpond_core::storage::scrub::{self, ScrubProgress, ScrubTargets};
use millpond_core::storage::segment::SegmentError;
use millpond_core::storage::{bundle, repair};
use millpond_core::transfer::repair::diverging_segments;
use millpond_core::transfer::wire::ManifestScope;
use tokio::time::{Instant, sleep};

use super::{ScrubWorker, ScrubberMessage, SuspectFile};
use crate::runtime::supervision::ActorError;
use crate::shards::metrics::ScrubMetrics;

/// The progress of a round.
struct RoundProgress {
    /// Segments that end before this offset were read before a restart.
    resumed_at: Offset,
    saved_at: Instant,
    /// Whether a saved position exists, which must be removed at the end.
    has_position: bool,
    bytes: u64,
    /// The first failure that is not damage. The round continues with the next file.
    failed: Option<ActorError>,
}

impl ScrubWorker {
    /// Checks every file of the replica for corruption and returns the number of bytes read. If `clear` is set, no repair is running, and
    /// unfinished downloads are deleted first.
    pub(super) async fn scrub_all_files(&self, clear: bool) -> Result<u64, ActorError> {
        let list = move |disk: &dyn Disk, shard: ShardId| {
            if clear {
                repair::remove_replacements(disk, shard)?;
            }
            Ok((scrub::scrub_targets(disk, shard)?, scrub::saved_position(disk, shard)))
        };
        let (files, resumed_at) = self.with_dir_lock(list).await?;
        self.arguments.context.metrics.of::<ScrubMetrics>().bytes.inc_by(files.bytes);
        if files.damaged.is_some() {
            self.report_suspect(SuspectFile::Snapshot);
        }
        // First find the recent segments that do not open, because most queries need them and none of their records can be read.
        for meta in files.segments.iter().rev().take(limits::SEGMENTS_PER_SHARD).copied() {
            let start = self.with_dir_lock(move |disk, shard| Ok(scrub::start_scrub(disk, shard, &meta)?));
            if let ScrubProgress::Damaged(_) = start.await? {
                self.report_suspect(SuspectFile::Segment(meta.from));
            }
        }
        let (saved_at, has_position) = (Instant::now(), resumed_at > Offset(0));
        let mut round = RoundProgress { resumed_at, saved_at, has_position, bytes: files.bytes, failed: None };
        let mut bundles = files.bundles.iter().peekable();
        for span in spans(&files.segments, &files.bundles) {
            match bundles.next_if(|bundle| bundle.span.from == span.from) {
                _ if span.to < resumed_at => {}
                Some(bundle) => self.scrub_bundle(*bundle, &mut round).await,
                None => self.scrub_segment(span, &mut round).await,
            }
        }
        if round.has_position {
            self.with_dir_lock(|disk, shard| Ok(scrub::save_position(disk, shard, None)?)).await?;
        }
        self.compare(&files).await;
        round.failed.map_or(Ok(round.bytes), Err)
    }

    async fn scrub_bundle(&self, bundle: BundleMeta, round: &mut RoundProgress) {
        self.myself.detail("round", format_args!("reading {}", bundle.name()));
        self.scrub_file(bundle.span.from, round, move |disk, shard| scrub::start_bundle_scrub(disk, shard, &bundle))
            .await;
        // If the list cannot be read, the bundle was just reported.
        let segments = self.with_dir_lock(move |disk, shard| Ok(bundle::segments_of(disk, shard, &bundle)?)).await;
        for meta in segments.unwrap_or_default() {
            if meta.to >= round.resumed_at {
                self.scrub_segment(meta, round).await;
            }
        }
    }

    async fn scrub_segment(&self, meta: SegmentMeta, round: &mut RoundProgress) {
        if round.saved_at.elapsed() >= limits::SCRUB_SAVE_INTERVAL {
            (round.saved_at, round.has_position) = (Instant::now(), true);
            // The disk may be full. A position that is lost only repeats work.
            drop(self.with_dir_lock(move |disk, shard| Ok(scrub::save_position(disk, shard, Some(meta.from))?)).await);
        }
        self.myself.detail("round", format_args!("reading {}", meta.name()));
        self.scrub_file(meta.from, round, move |disk, shard| scrub::start_scrub(disk, shard, &meta)).await;
    }

    /// Reads the file that `start` opens, and reports the segment at `offset` if it is damaged.
    async fn scrub_file(
        &self,
        offset: Offset,
        round: &mut RoundProgress,
        start: impl FnOnce(&dyn Disk, ShardId) -> Result<ScrubProgress, SegmentError> + Send + 'static,
    ) {
        let context = &self.arguments.context;
        let mut progress = self.with_dir_lock(move |disk, shard| Ok(start(disk, shard)?)).await;
        loop {
            let scrub = match progress {
                Ok(ScrubProgress::More(scrub)) => scrub,
                Ok(ScrubProgress::Intact) => return,
                Ok(ScrubProgress::Damaged(_)) => return self.report_suspect(SuspectFile::Segment(offset)),
                Err(why) => {
                    round.failed.get_or_insert(why);
                    return;
                }
            };
            let chunk = scrub.next_chunk_len(limits::SCRUB_CHUNK_BYTES) as u64;
            sleep(context.transfers.reserve_scrub(chunk)).await;
            context.metrics.of::<ScrubMetrics>().bytes.inc_by(chunk);
            round.bytes += chunk;
            progress = self.with_dir_lock(move |_, _| Ok(scrub.step(limits::SCRUB_CHUNK_BYTES)?)).await;
        }
    }

    /// Queues a damaged file for repair.
    fn report_suspect(&self, suspect: SuspectFile) {
        // A failed send is harmless: a restarted scrubber finds the damaged file again.
        let _ = self.myself.cast(ScrubberMessage::Check(suspect));
    }

    /// Compares the local digests with those of the other replicas. An unresponsive node is skipped until the next round.
    async fn compare(&self, files: &ScrubTargets) {
        let own = spans(&files.segments, &files.bundles);
        for node in self.sources() {
            if let Ok(manifest) = self.manifest(node, false, ManifestScope::holding(&files.bundles)).await {
                for offsets in diverging_segments(&own, &manifest.segments) {
                    // A failed send is harmless: a restarted scrubber finds the difference between the replicas again.
                    let _ = self.myself.cast(ScrubberMessage::Diverges(node, offsets));
                }
            }
        }
    }
}
