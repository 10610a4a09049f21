//! Lets the replicas of a workload share their JSON.
//!
//! Replicas differ in a few names, times and addresses, which are scattered over the metadata, the
//! spec, the field sets and the status. So one pod is the base, and the others are LZ4-compressed
//! with it as the dictionary. Restoring a pod costs about as much as copying it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use kontiki_machinery::hash::fnv64;
use parking_lot::Mutex;

/// LZ4 cannot refer further back than 64 KiB.
const MAX_SHARED_BYTES: usize = 60 << 10;
/// Pending, bound and running replicas differ in size, and each stage gets a base of its own.
const SIZE_CLASS_BYTES: usize = 512;
/// A pod that compresses less than this becomes the new base.
const MIN_COMPRESSION_RATIO: usize = 3;
/// The approximate size of a base and of its entry in the table, without its text.
const BASE_OVERHEAD_BYTES: usize = 128;

/// The text of one object.
#[derive(Clone, Debug)]
pub(super) enum Text {
    Owned(Bytes),
    /// Other objects may be compressed with this one.
    Base(Arc<Base>),
    Compressed {
        base: Arc<Base>,
        block: Arc<[u8]>,
        len: usize,
    },
}

impl Text {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Owned(text) => text.len(),
            Self::Base(base) => base.text.len(),
            Self::Compressed { len, .. } => *len,
        }
    }

    pub(super) fn to_bytes(&self) -> Bytes {
        match self {
            Self::Owned(text) => text.clone(),
            Self::Base(base) => base.text.clone(),
            Self::Compressed { base, block, len } => {
                lz4_flex::block::decompress_with_dict(block, *len, &base.text)
                    .expect("the block was compressed with this base")
                    .into()
            }
        }
    }

    /// Returns the memory use without the base, which [`Replicas::memory_bytes`] counts.
    pub(super) fn own_bytes(&self) -> usize {
        match self {
            Self::Owned(text) => text.len(),
            Self::Base(_) => 0,
            Self::Compressed { block, .. } => block.len(),
        }
    }

    /// Returns the size of the base that was created for this text, if one was.
    pub(super) fn own_base_bytes(&self) -> usize {
        match self {
            Self::Base(base) => base.memory_bytes(),
            Self::Owned(_) | Self::Compressed { .. } => 0,
        }
    }
}

/// The text that replicas share. It is freed with the last of them.
#[derive(Debug)]
pub(super) struct Base {
    text: Bytes,
    total_bytes: Arc<AtomicUsize>,
}

impl Base {
    fn memory_bytes(&self) -> usize {
        BASE_OVERHEAD_BYTES + self.text.len()
    }
}

impl Drop for Base {
    fn drop(&mut self) {
        self.total_bytes
            .fetch_sub(self.memory_bytes(), Ordering::Relaxed);
    }
}

/// The hash of a storage key without its last `-` and suffix, and a size class.
type Class = (u64, usize);

/// The latest base of each class of pods.
#[derive(Debug, Default)]
pub(super) struct Replicas {
    table: Mutex<Table>,
    total_bytes: Arc<AtomicUsize>,
}

#[derive(Debug, Default)]
struct Table {
    bases: BTreeMap<Class, Weak<Base>>,
    /// The entries of freed bases are removed when the table has this length.
    prune_at: usize,
}

impl Replicas {
    /// Returns the smallest form of the object at `key`.
    pub(super) fn share(&self, key: &[u8], text: Bytes) -> Text {
        if text.len() > MAX_SHARED_BYTES {
            return Text::Owned(text);
        }
        let workload = &key[..memchr::memrchr(b'-', key).unwrap_or(key.len())];
        let class = (fnv64(workload), text.len() / SIZE_CLASS_BYTES);
        let base = self.table.lock().bases.get(&class).and_then(Weak::upgrade);
        if let Some(base) = base {
            let block = lz4_flex::block::compress_with_dict(&text, &base.text);
            if block.len() * MIN_COMPRESSION_RATIO <= text.len() {
                return Text::Compressed {
                    base,
                    block: block[..].into(),
                    len: text.len(),
                };
            }
        }
        Text::Base(self.add_base(class, text))
    }

    fn add_base(&self, class: Class, text: Bytes) -> Arc<Base> {
        let base = Arc::new(Base {
            text,
            total_bytes: self.total_bytes.clone(),
        });
        self.total_bytes
            .fetch_add(base.memory_bytes(), Ordering::Relaxed);
        let mut table = self.table.lock();
        if table.bases.len() >= table.prune_at {
            table.bases.retain(|_, base| base.strong_count() > 0);
            table.prune_at = 2 * table.bases.len();
        }
        table.bases.insert(class, Arc::downgrade(&base));
        base
    }

    /// Returns the memory use of all bases.
    pub(super) fn memory_bytes(&self) -> usize {
        self.total_bytes.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns text that does not compress by itself.
    fn noise(seed: usize, len: usize) -> Vec<u8> {
        let byte = |index| fnv64(format!("{index} {seed} {index}").as_bytes()).to_be_bytes()[3];
        (0..len).map(byte).collect()
    }

    fn replica(template: usize, index: usize) -> Bytes {
        let template = noise(template, 4_200);
        let pieces = Vec::from_iter(template.chunks(700));
        pieces.join(&noise(index, 10)[..]).into()
    }

    fn key(workload: usize, index: usize) -> Vec<u8> {
        format!("/registry/pods/default/web{workload}-{index}").into()
    }

    #[test]
    fn replicas_take_a_fraction_of_their_size_and_free_their_base() {
        let replicas = Replicas::default();
        let pods = || (0..100).map(|index| (key(index % 2, index), replica(index % 2, index)));
        let texts = Vec::from_iter(pods().map(|(key, pod)| replicas.share(&key, pod)));
        for (text, (_, pod)) in texts.iter().zip(pods()) {
            assert_eq!((text.len(), text.to_bytes()), (pod.len(), pod));
        }
        let used = replicas.memory_bytes() + texts.iter().map(Text::own_bytes).sum::<usize>();
        assert!(used < 100 * 4_200 / 10, "{used} bytes");
        drop(texts);
        assert_eq!(replicas.memory_bytes(), 0);
    }

    #[test]
    fn pod_of_another_template_becomes_the_base() {
        let replicas = Replicas::default();
        let texts = [(7, 0), (7, 1), (8, 2), (8, 3)]
            .map(|(template, index)| replicas.share(&key(0, index), replica(template, index)));
        let is_base = texts.each_ref().map(|text| text.own_base_bytes() > 0);
        assert_eq!(is_base, [true, false, true, false]);
        assert_eq!(texts[1].to_bytes(), replica(7, 1));
    }

    #[test]
    fn table_does_not_grow_with_deleted_workloads() {
        let replicas = Replicas::default();
        for workload in 0..500 {
            replicas.share(&key(workload, 0), "{}".into());
        }
        assert_eq!(replicas.table.lock().bases.len(), 1);
    }
}
