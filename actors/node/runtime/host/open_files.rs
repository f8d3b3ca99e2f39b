//! A bounded cache of descriptors for read-only files. A node has thousands of segments but may be limited to hundreds of open files.
//!
//! A closed file is reopened by path on its next read. So before a file that is still in use is deleted or renamed, it is opened and then
//! stays open until its last handle is dropped.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use millpond_core::storage::disk::DiskFile;

/// The read-only files of one data directory. Clones share the cache.
#[derive(Clone, Debug)]
pub(super) struct FileDescriptorCache(Arc<FileDescriptorCacheInner>);

#[derive(Debug)]
struct FileDescriptorCacheInner {
    max_open: usize,
    state: Mutex<FileDescriptorCacheState>,
}

#[derive(Debug, Default)]
struct FileDescriptorCacheState {
    /// The open files that may be closed, in eviction order.
    open: VecDeque<Weak<ReadOnlyFile>>,
    /// All live handles, by path.
    by_path: BTreeMap<PathBuf, Vec<Weak<ReadOnlyFile>>>,
}

/// A handle to a read-only file.
#[derive(Debug)]
struct ReadOnlyFile {
    myself: Weak<Self>,
    path: PathBuf,
    files: FileDescriptorCache,
    file: Mutex<Option<Arc<File>>>,
    /// Whether the file was read since the descriptor cache last considered closing it.
    is_used: AtomicBool,
    /// Whether the file was, or is about to be, deleted or renamed.
    is_unlinked: AtomicBool,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl FileDescriptorCache {
    /// Creates a cache that keeps at most `max_open` files open.
    pub(super) fn new(max_open: usize) -> Self {
        Self(Arc::new(FileDescriptorCacheInner { max_open, state: Mutex::default() }))
    }

    pub(super) fn open(&self, path: PathBuf) -> io::Result<Arc<dyn DiskFile>> {
        let file = Arc::new(File::open(&path)?);
        let read = Arc::new_cyclic(|myself| ReadOnlyFile {
            myself: myself.clone(),
            path: path.clone(),
            files: self.clone(),
            file: Mutex::new(Some(file)),
            is_used: AtomicBool::new(false),
            is_unlinked: AtomicBool::new(false),
        });
        locked(&self.0.state).by_path.entry(path).or_default().push(Arc::downgrade(&read));
        self.opened(&read);
        Ok(read)
    }

    /// Registers a newly opened file and closes the oldest open files until the limit is met. A recently read file gets a second chance.
    fn opened(&self, read: &Arc<ReadOnlyFile>) {
        // Dropping the last handle to a file takes the cache's lock, so keep the handles until the lock is released.
        let mut visited = Vec::new();
        let mut state = locked(&self.0.state);
        if read.is_unlinked.load(Ordering::Relaxed) {
            return;
        }
        state.open.push_back(Arc::downgrade(read));
        let mut left = 2 * state.open.len();
        while state.open.len() > self.0.max_open && left > 0 {
            left -= 1;
            let Some(oldest) = state.open.pop_front().and_then(|oldest| oldest.upgrade()) else { continue };
            if oldest.is_used.swap(false, Ordering::Relaxed) && left > 0 {
                state.open.push_back(Arc::downgrade(&oldest));
            } else {
                *locked(&oldest.file) = None;
            }
            visited.push(oldest);
        }
        drop(state);
    }

    /// Keeps the file at `path`, or all files below it, open for existing handles. Call this before deleting or renaming the path.
    pub(super) fn pin_before_unlink(&self, path: &Path) -> io::Result<()> {
        let lost: Vec<Arc<ReadOnlyFile>> = {
            let mut state = locked(&self.0.state);
            let names: Vec<PathBuf> = state
                .by_path
                .range(path.to_owned()..)
                .map(|(name, _)| name)
                .take_while(|name| name.starts_with(path))
                .cloned()
                .collect();
            let files = names.iter().filter_map(|name| state.by_path.remove(name)).flatten();
            let lost: Vec<Arc<ReadOnlyFile>> = files.filter_map(|file| file.upgrade()).collect();
            lost.iter().for_each(|lost| lost.is_unlinked.store(true, Ordering::Relaxed));
            state.open.retain(|open| !lost.iter().any(|lost| open.ptr_eq(&lost.myself)));
            lost
        };
        lost.iter().try_for_each(|file| match file.open() {
            // The file was deleted externally. The next read reports the error.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            opened => opened.map(drop),
        })
    }
}

impl ReadOnlyFile {
    /// Returns the open file, and whether it had to be reopened.
    fn open(&self) -> io::Result<(Arc<File>, bool)> {
        let mut file = locked(&self.file);
        if let Some(file) = &*file {
            return Ok((Arc::clone(file), false));
        }
        let opened = Arc::new(File::open(&self.path)?);
        *file = Some(Arc::clone(&opened));
        Ok((opened, true))
    }

    fn file(&self) -> io::Result<Arc<File>> {
        self.is_used.store(true, Ordering::Relaxed);
        let (file, is_new) = self.open()?;
        if let Some(myself) = self.myself.upgrade().filter(|_| is_new) {
            self.files.opened(&myself);
        }
        Ok(file)
    }

    fn read_only_error<T>(&self) -> io::Result<T> {
        Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("{} is open read-only", self.path.display())))
    }
}

impl Drop for ReadOnlyFile {
    fn drop(&mut self) {
        let mut state = locked(&self.files.0.state);
        if let Some(files) = state.by_path.get_mut(&self.path) {
            files.retain(|file| !file.ptr_eq(&self.myself));
            if files.is_empty() {
                state.by_path.remove(&self.path);
            }
        }
        state.open.retain(|open| !open.ptr_eq(&self.myself));
    }
}

impl DiskFile for ReadOnlyFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file()?.metadata()?.len())
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.file()?.read_exact_at(into, offset)
    }

    fn write_at(&self, _: u64, _: &[&[u8]]) -> io::Result<()> {
        self.read_only_error()
    }

    fn sync(&self) -> io::Result<()> {
        self.file()?.sync_data()
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        self.read_only_error()
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        self.read_only_error()
    }

    fn reserve(&self, _: u64) -> io::Result<()> {
        self.read_only_error()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_count(files: &FileDescriptorCache) -> usize {
        let state = locked(&files.0.state);
        let is_open = |file: &Weak<ReadOnlyFile>| file.upgrade().is_some_and(|file| locked(&file.file).is_some());
        state.by_path.values().flatten().filter(|file| is_open(file)).count()
    }

    #[test]
    fn evicted_files_are_reopened_and_stay_readable_after_deletion() {
        let dir = tempfile::tempdir().unwrap();
        let files = FileDescriptorCache::new(3);
        let path = |at: usize| dir.path().join(format!("{at:02}"));
        let held: Vec<Arc<dyn DiskFile>> = (0..20)
            .map(|at| {
                std::fs::write(path(at), [at as u8; 4]).unwrap();
                files.open(path(at)).unwrap()
            })
            .collect();
        let read = |at: usize| {
            let mut byte = [0];
            held[at].read_at(1, &mut byte).unwrap();
            usize::from(byte[0])
        };
        for at in (0..20).chain((0..20).rev()) {
            assert_eq!(read(at), at);
            assert!(open_count(&files) <= 3);
        }
        for at in 0..20 {
            files.pin_before_unlink(&path(at)).unwrap();
            std::fs::remove_file(path(at)).unwrap();
        }
        assert!((0..20).all(|at| read(at) == at), "existing handles can still read deleted files");
        assert!(files.open(path(0)).is_err());
        drop(held);
        let state = locked(&files.0.state);
        assert!(state.open.is_empty() && state.by_path.is_empty());
    }
}
