//! A bounded cache of object headers, so that a ranged read usually takes one request.

use std::collections::HashMap;

use crate::backend::ObjectVersion;
use crate::encryption::cipher::Encoding;
use crate::limits::CACHED_HEADERS_MAX;

#[derive(Clone, Debug)]
pub(crate) struct CachedHeader {
    pub(crate) encoding: Encoding,
    pub(crate) version: ObjectVersion,
}

/// Approximates LRU with two generations: when the newer one is full, the older one is dropped.
#[derive(Debug, Default)]
pub(crate) struct HeaderCache {
    newer: HashMap<String, CachedHeader>,
    older: HashMap<String, CachedHeader>,
}

impl HeaderCache {
    pub(crate) fn get(&mut self, name: &str) -> Option<CachedHeader> {
        if let Some(header) = self.older.remove(name) {
            self.insert(name, header);
        }
        self.newer.get(name).cloned()
    }

    pub(crate) fn insert(&mut self, name: &str, header: CachedHeader) {
        self.older.remove(name);
        if self.newer.len() >= CACHED_HEADERS_MAX / 2 {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(name.to_owned(), header);
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.newer.remove(name);
        self.older.remove(name);
    }
}
