//! The host that a node runs on: its disk, clock, threads, configuration files and server log.

mod background;
pub mod cgroup;
pub mod descriptors;
pub mod disk;
pub mod faults;
mod log_output;
mod open_files;
pub mod receivers;
pub mod settings;
pub mod stores;
pub mod system;
pub mod telemetry;
