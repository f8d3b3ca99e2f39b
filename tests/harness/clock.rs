//! Gives a node's process a wrong wall clock, through a preload library.

use std::ffi::OsString;
use std::fs;
use std::process::Command;

use super::TestCluster;

const SOURCE: &str = r"
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    int outcome = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec += SHIFT;
    return outcome;
}
";

impl TestCluster {
    /// Sets how far a node's clock is ahead after its next start.
    pub fn shift_clock(&mut self, id: u64, seconds: i64) {
        let (source, library) = (self.dir.path().join("clock.c"), self.dir.path().join(format!("clock{seconds}.so")));
        if !library.exists() {
            fs::write(&source, SOURCE).unwrap();
            let options = [&format!("-DSHIFT={seconds}"), "-shared", "-fPIC", "-o"];
            assert!(Command::new("cc").args(options).args([&library, &source]).status().unwrap().success());
        }
        let mut preload = OsString::from("LD_PRELOAD=");
        preload.push(&library);
        self.cluster.node(id).wrapper = vec!["env".into(), preload];
    }
}
