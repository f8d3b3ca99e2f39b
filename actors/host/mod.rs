//! The host that a node runs on: its disk, clock, threads, configuration files and server log.

mod background;
pub mod ballast;
pub mod cgroup;
pub mod descriptors;
pub mod disk;
pub mod disk_watch;
pub mod faults;
mod log_output;
pub mod metrics;
mod open_files;
pub mod receivers;
pub mod settings;
pub mod stores;
pub mod system;
pub mod telemetry;
pub mod timed_disk;
