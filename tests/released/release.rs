//! The list of releases, with helpers to load their fixtures and run their binaries.
//!
//! Each release has a directory here, named after its commit:
//!
//! - `folder.tar.zst`: the data directory and the configuration of a node that was killed.
//! - `expected.ndjson.zst`: the records of that node.
//! - `backup.tar.zst`, optional: a backup that the node wrote before it stored its last records.
//! - `features.tar.zst`, optional: a second node, which `features.rs` describes.
//!
//! The fixtures set no retention and their tokens do not expire, so they do not depend on today's date.
//!
//! The binaries are too large for the repository. Set `MILLPOND_RELEASED` to a directory that has, for each release, the published
//! `COMMIT/millpond-x86_64.zst` or the `COMMIT/millpond` that `build.sh` builds from git history. Alternatively, set `MILLPOND_OLD` to a
//! single binary.

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead as _, BufReader, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use millpond_actors::runtime::host::settings;
use millpond_core::id::ClusterVersion;
use millpond_testbed::local::LocalClusterSpec;
use serde_json::Value;

use crate::harness::{MILLPOND, TestCluster};

/// A released build and a description of its fixtures.
#[derive(Debug)]
pub struct Release {
    /// The commit, which is also the name of the fixture directory.
    pub commit: &'static str,
    /// The cluster version of a cluster that this release forms.
    pub cluster_version: ClusterVersion,
    /// A time shortly after the release stored a request with the idempotency key `release-1`, in seconds since the Unix epoch.
    pub stored_at: i64,
    /// The number of records per shard in the backup, if there is one.
    pub backed_up: Option<[u64; 2]>,
}

/// All releases, oldest first.
pub const RELEASES: [Release; 3] = [
    Release { commit: "d5d95e2", cluster_version: ClusterVersion::FIRST, stored_at: 1_797_895_800, backed_up: None },
    Release {
        commit: "08dfb7d",
        cluster_version: ClusterVersion::ACCESS,
        stored_at: 1_798_237_500,
        backed_up: Some([1_500, 2_500]),
    },
    Release {
        commit: "9c04e4d",
        cluster_version: ClusterVersion::KAFKA,
        stored_at: 1_798_438_900,
        backed_up: Some([1_500, 2_500]),
    },
];

fn fixtures() -> PathBuf {
    crate::harness::repository().join("tests/released")
}

fn decompress(path: &Path) -> impl Read + use<> {
    let file = File::open(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    zstd::Decoder::new(file).unwrap()
}

impl Release {
    pub fn by_commit(commit: &str) -> &'static Self {
        RELEASES.iter().find(|release| release.commit == commit).expect("a commit in `RELEASES`")
    }

    /// Returns the path of the release's binary.
    pub fn binary(&self) -> PathBuf {
        // All binaries are written before a test runs any of them.
        static UNPACKED: OnceLock<PathBuf> = OnceLock::new();
        UNPACKED.get_or_init(unpack_binaries).join(self.commit)
    }

    /// Returns the records in the release's data directory, by shard and offset.
    pub fn expected(&self) -> Vec<Value> {
        let lines = BufReader::new(decompress(&fixtures().join(self.commit).join("expected.ndjson.zst"))).lines();
        lines.map(|line| serde_json::from_str(&line.unwrap()).unwrap()).collect()
    }

    /// Extracts one of the release's archives into a directory.
    pub fn extract(&self, archive: &str, into: &Path) {
        extract(&fixtures().join(self.commit).join(archive), into);
    }

    /// Prepares node 1 with a copy of the release's data directory.
    pub fn prepare_node(&self) -> TestCluster {
        prepare_node(&fixtures().join(self.commit).join("folder.tar.zst"))
    }
}

fn extract(archive: &Path, into: &Path) {
    let mut tar = Command::new("tar").args(["xf", "-", "-C"]).arg(into).stdin(Stdio::piped()).spawn().unwrap();
    io::copy(&mut decompress(archive), tar.stdin.as_mut().unwrap()).unwrap();
    assert!(tar.wait().unwrap().success());
}

/// Prepares node 1 with the data directory and configuration in `archive`, on free ports. [`TestCluster::switch_to`] starts it with any
/// build.
pub fn prepare_node(archive: &Path) -> TestCluster {
    let mut world = TestCluster::prepare_single(2);
    let directory = world.dir.path().to_owned();
    let free = settings::load(Some(&directory.join("node-1.toml")), |_| {}).unwrap().cluster.nodes.remove(0);
    extract(archive, &directory);
    let read = |name: &str| fs::read_to_string(directory.join(name)).unwrap();
    let cluster = read("cluster.toml").replace("127.0.0.1:3999", &free.http.to_string());
    fs::write(directory.join("cluster.toml"), cluster.replace("127.0.0.1:3998", &free.peer.to_string())).unwrap();
    let data = &world.cluster.node(1).data;
    fs::rename(directory.join("data"), data).unwrap();
    let node = read("node.toml").replace("\"data\"", &format!("\"{}\"", data.display()));
    fs::write(directory.join("node-1.toml"), node).unwrap();
    world
}

/// Unpacks the binaries into the build directory, and returns their directory.
fn unpack_binaries() -> PathBuf {
    let released = std::env::var_os("MILLPOND_RELEASED");
    let released =
        PathBuf::from(released.expect("run `tests/released/build.sh DIRECTORY` and set MILLPOND_RELEASED to it"));
    for entry in fs::read_dir(&released).unwrap().map(Result::unwrap).filter(|entry| entry.path().is_dir()) {
        let listed = RELEASES.iter().any(|release| entry.file_name() == release.commit);
        assert!(listed, "{} is released: add it to `RELEASES`, with its fixtures", entry.path().display());
    }
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("released");
    fs::create_dir_all(&directory).unwrap();
    for release in RELEASES.iter().filter(|release| !directory.join(release.commit).exists()) {
        let mut file = tempfile::NamedTempFile::new_in(&directory).unwrap();
        let source = released.join(release.commit);
        match File::open(source.join("millpond")) {
            Ok(mut built) => io::copy(&mut built, &mut file).unwrap(),
            Err(_) => io::copy(&mut decompress(&source.join("millpond-x86_64.zst")), &mut file).unwrap(),
        };
        fs::set_permissions(file.path(), Permissions::from_mode(0o755)).unwrap();
        file.into_temp_path().persist(directory.join(release.commit)).unwrap();
    }
    directory
}

/// Returns the releases that do not know a cluster version, oldest first.
pub fn releases_before(version: ClusterVersion) -> impl Iterator<Item = &'static Release> {
    RELEASES.iter().filter(move |release| release.cluster_version < version)
}

/// Returns the binaries to upgrade from, oldest first.
pub fn old_binaries() -> Vec<PathBuf> {
    match std::env::var_os("MILLPOND_OLD") {
        Some(binary) => vec![binary.into()],
        None => RELEASES.iter().map(Release::binary).collect(),
    }
}

impl TestCluster {
    /// Starts a new cluster that runs `binary`. `adjust` can change the default three-node configuration. For a secure cluster, `binary`
    /// also creates the certificates.
    pub async fn start_with(binary: &Path, adjust: impl FnOnce(&mut LocalClusterSpec)) -> Self {
        let mut plan = LocalClusterSpec::three(binary.to_owned(), PathBuf::new());
        adjust(&mut plan);
        let mut world = Self::from_spec(plan);
        world.start_all().await;
        world
    }

    /// Stops a node cleanly if it is running, starts `binary` on its data directory, and waits until it is ready.
    pub async fn switch_to(&mut self, id: u64, binary: &Path) {
        if self.cluster.node(id).is_running() {
            self.stop_node(id).await;
        }
        binary.clone_into(&mut self.cluster.node(id).executable);
        self.start_node(id).await;
    }
}

/// The binary under test.
pub fn this_build() -> &'static Path {
    Path::new(MILLPOND)
}
