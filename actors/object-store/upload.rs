//! Writes an object piece by piece, with bounded memory.

use object_store::WriteMultipart;
use tokio::runtime::Handle;

use crate::encryption::cipher::Encryptor;
use crate::error::StoreError;
use crate::limits;
use crate::store::Store;

/// An upload in progress. The object appears atomically when [`Upload::finish`] succeeds. Dropping the upload aborts it.
pub struct Upload {
    store: Store,
    name: String,
    encryptor: Option<Encryptor>,
    /// `None` for an object that is small enough for one request, which is collected in `small`.
    parts: Option<WriteMultipart>,
    small: Vec<u8>,
}

impl Store {
    /// Starts writing an object. `bytes` is its expected size, which decides whether it is sent in parts.
    pub async fn upload(&self, name: &str, bytes: u64) -> Result<Upload, StoreError> {
        let mut upload =
            Upload { store: self.clone(), name: name.to_owned(), encryptor: None, parts: None, small: Vec::new() };
        if bytes > limits::PART_BYTES as u64 {
            let key = self.key_for_write(name).await?;
            let started = self.backend.start_multipart(name, key.is_some()).await?;
            upload.parts = Some(WriteMultipart::new_with_chunk_size(started, limits::PART_BYTES));
            upload.encryptor = key.map(|key| Encryptor::new(&key, name));
        }
        Ok(upload)
    }
}

impl Upload {
    /// Appends bytes. Waits while the maximum number of parts is in flight.
    pub async fn push(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        let Some(parts) = &mut self.parts else {
            self.small.extend_from_slice(bytes);
            return Ok(());
        };
        let ready = parts.wait_for_capacity(limits::PARTS_IN_FLIGHT).await;
        ready.map_err(|error| self.store.backend.error("write", &self.name, &error))?;
        match &mut self.encryptor {
            Some(encryptor) => {
                encryptor.push(bytes);
                parts.put(encryptor.take_finished());
            }
            None => parts.write(bytes),
        }
        Ok(())
    }

    pub async fn finish(mut self) -> Result<(), StoreError> {
        let Some(mut parts) = self.parts.take() else {
            return self.store.put(&self.name, std::mem::take(&mut self.small).into()).await;
        };
        if let Some(encryptor) = self.encryptor.take() {
            parts.put(encryptor.finish());
        }
        parts.finish().await.map(drop).map_err(|error| self.store.backend.error("write", &self.name, &error))
    }
}

/// Aborts a multipart upload, because the object store would otherwise keep, and bill for, the uploaded parts.
impl Drop for Upload {
    /// If the abort fails, cleanup is left to the store's own lifecycle rules.
    fn drop(&mut self) {
        if let Some(parts) = self.parts.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(async move { drop(parts.abort().await) });
        }
    }
}

#[cfg(test)]
mod tests {
    use object_store::{MultipartUpload, PutPayload, PutResult, Result, UploadPart};
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    use super::*;
    use crate::StoreOptions;

    /// A fake upload that signals when it is aborted.
    #[derive(Debug)]
    struct FakeUpload(UnboundedSender<()>);

    #[async_trait::async_trait]
    impl MultipartUpload for FakeUpload {
        fn put_part(&mut self, _data: PutPayload) -> UploadPart {
            Box::pin(async { Ok(()) })
        }

        async fn complete(&mut self) -> Result<PutResult> {
            Ok(PutResult { e_tag: None, version: None, extensions: Default::default() })
        }

        async fn abort(&mut self) -> Result<()> {
            self.0.send(()).expect("the test holds the receiver");
            Ok(())
        }
    }

    #[tokio::test]
    async fn dropping_an_unfinished_upload_aborts_it() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&format!("file://{}", dir.path().display()), StoreOptions::default()).unwrap();
        let (sender, mut aborted) = unbounded_channel();
        for (finish, sender) in [(true, sender.clone()), (false, sender)] {
            let mut upload = store.upload("a", 0).await.unwrap();
            upload.parts = Some(WriteMultipart::new(Box::new(FakeUpload(sender))));
            upload.push(b"some").await.unwrap();
            if finish {
                upload.finish().await.unwrap();
            }
        }
        assert_eq!(aborted.recv().await, Some(()));
        assert_eq!(aborted.recv().await, None, "the finished upload must not be aborted");
    }
}
