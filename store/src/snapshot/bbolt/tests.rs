//! Tests that files of any size round-trip, and that corrupt files are handled safely.

use std::io::Write as _;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

type Records = std::collections::BTreeMap<Vec<u8>, Vec<u8>>;

fn write_buckets<W: std::io::Write>(
    writer: &mut Writer<W>,
    buckets: &[(&str, &Records)],
) -> Result<(), BoltError> {
    for (name, records) in buckets {
        writer.bucket(name.as_bytes(), |tree| {
            records
                .iter()
                .try_for_each(|(key, value)| tree.put(key.clone(), value.clone()))
        })?;
    }
    Ok(())
}

fn write_file(buckets: &[(&str, &Records)]) -> Vec<u8> {
    let mut counting = Writer::counting();
    write_buckets(&mut counting, buckets).unwrap();
    let (layout, _) = counting.finish().unwrap();
    let mut writer = Writer::new(Vec::new(), layout).unwrap();
    write_buckets(&mut writer, buckets).unwrap();
    let (written_layout, bytes) = writer.finish().unwrap();
    assert_eq!(
        (written_layout, bytes.len() as u64),
        (layout, layout.bytes())
    );
    bytes
}

fn open(bytes: &[u8]) -> (tempfile::NamedTempFile, Result<Db, BoltError>) {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(bytes).unwrap();
    let db = Db::open(file.path(), bytes.len() as u64);
    (file, db)
}

fn read_all(db: &Db) -> Result<Vec<(String, Records)>, BoltError> {
    let mut buckets = Vec::new();
    for bucket in db.buckets()? {
        let mut cursor = db.cursor(&bucket)?;
        let mut records = Records::new();
        while let Some((key, value)) = cursor.next()? {
            records.insert(key.to_vec(), value.to_vec());
        }
        buckets.push((String::from_utf8_lossy(&bucket.name).into_owned(), records));
    }
    Ok(buckets)
}

fn make_records(n: u32, value_len: usize) -> Records {
    (0..n)
        .map(|i| (i.to_be_bytes().to_vec(), vec![i as u8; value_len]))
        .collect()
}

#[test]
fn boundary_sizes_round_trip() {
    // One leaf, several leaves and three levels. Values of one page, of one page minus the headers,
    // and of many pages.
    for (n, value_len) in [
        (0, 0),
        (1, 0),
        (1, PAGE_BYTES),
        (1, PAGE_BYTES - PAGE_HEADER_BYTES - ELEMENT_BYTES - 4),
        (150, 5),
        (5_000, 40),
        (40_000, 1),
        (20, 100_000),
    ] {
        let records = make_records(n, value_len);
        let empty = Records::new();
        let bytes = write_file(&[("a", &empty), ("key", &records), ("z", &empty)]);
        let (_file, db) = open(&bytes);
        let db = db.unwrap();
        assert_eq!(db.size(), bytes.len() as u64);
        let expected = [("a", &empty), ("key", &records), ("z", &empty)]
            .map(|(name, records)| (name.to_owned(), records.clone()));
        assert!(
            read_all(&db).unwrap() == expected,
            "{n} records of {value_len} bytes"
        );
    }
}

#[test]
fn every_page_of_a_deep_tree_is_reachable() {
    let records = make_records(40_000, 1);
    let bytes = write_file(&[("key", &records)]);
    let mut reached = vec![false; bytes.len() / PAGE_BYTES];
    reached[..3].fill(true);
    let mut todo = vec![Meta::decode(&bytes[PAGE_HEADER_BYTES..]).unwrap().root];
    let mut branch_count = 0;
    while let Some(id) = todo.pop() {
        let offset = id as usize * PAGE_BYTES;
        let node = Node::parse(&bytes, offset);
        reached[id as usize..=id as usize + node.0.overflow as usize].fill(true);
        if node.0.flags == BRANCH_PAGE_FLAG {
            assert!(node.0.count >= 1);
            branch_count += 1;
            todo.extend((0..usize::from(node.0.count)).map(|i| {
                (&bytes[offset + PAGE_HEADER_BYTES + i * ELEMENT_BYTES + 8..]).get_u64_le()
            }));
        } else if let Some(bucket) = node.1 {
            todo.push(bucket);
        }
    }
    assert!(
        branch_count > 2,
        "the tree has more than one level of branches"
    );
    assert_eq!(
        reached.iter().position(|reached| !reached),
        None,
        "a page is unreachable"
    );
}

struct Node;

impl Node {
    /// Returns the header of a page and, if the page is the root leaf with a single bucket, that
    /// bucket's root.
    fn parse(bytes: &[u8], offset: usize) -> (PageHeader, Option<u64>) {
        let header = PageHeader::decode(&bytes[offset..]);
        let mut element = &bytes[offset + PAGE_HEADER_BYTES..];
        let is_bucket = header.flags == LEAF_PAGE_FLAG
            && header.count == 1
            && element.get_u32_le() == BUCKET_LEAF_FLAG;
        let position = element.get_u32_le() as usize;
        let key = element.get_u32_le() as usize;
        let bucket =
            is_bucket.then(|| (&bytes[offset + PAGE_HEADER_BYTES + position + key..]).get_u64_le());
        (header, bucket)
    }
}

#[test]
fn writer_rejects_unsorted_keys_and_buckets() {
    let mut writer = Writer::counting();
    let bad = writer.bucket(b"b", |tree| {
        tree.put("2", "").and_then(|()| tree.put("1", ""))
    });
    assert!(bad.unwrap_err().to_string().contains("out of order"));
    let mut writer = Writer::counting();
    assert!(
        writer.bucket(b"b", |tree| tree.put("", "x")).is_err(),
        "bbolt has no empty keys"
    );
    let mut writer = Writer::counting();
    writer.bucket::<BoltError>(b"b", |_| Ok(())).unwrap();
    assert!(writer.bucket::<BoltError>(b"a", |_| Ok(())).is_err());
}

#[test]
fn reader_tolerates_one_corrupt_meta_page_but_not_two() {
    let records = make_records(10, 10);
    let good = write_file(&[("key", &records)]);
    for page in [0, 1] {
        let mut bytes = good.clone();
        bytes[page * PAGE_BYTES + PAGE_HEADER_BYTES + 20] ^= 1;
        assert!(
            read_all(&open(&bytes).1.unwrap()).is_ok(),
            "meta page {page}"
        );
    }
    let mut bytes = good.clone();
    bytes[PAGE_HEADER_BYTES + 20] ^= 1;
    bytes[PAGE_BYTES + PAGE_HEADER_BYTES + 20] ^= 1;
    let error = open(&bytes).1.err().unwrap().to_string();
    assert!(error.contains("no valid meta page"), "{error}");
    let error = open(&good[..good.len() - 1]).1.err().unwrap().to_string();
    assert!(error.contains("the file is truncated"), "{error}");
    assert!(open(b"").1.is_err());
}

#[test]
fn reader_rejects_page_cycles() {
    let records = make_records(5_000, 40);
    let mut bytes = write_file(&[("key", &records)]);
    // Make every branch its own child.
    for id in 3..bytes.len() / PAGE_BYTES {
        let offset = id * PAGE_BYTES;
        let header = PageHeader::decode(&bytes[offset..]);
        if header.id == id as u64 && header.flags == BRANCH_PAGE_FLAG {
            for i in 0..usize::from(header.count) {
                let child = offset + PAGE_HEADER_BYTES + i * ELEMENT_BYTES + 8;
                bytes[child..child + 8].copy_from_slice(&(id as u64).to_le_bytes());
            }
        }
    }
    assert!(read_all(&open(&bytes).1.unwrap()).is_err());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn arbitrary_records_round_trip(
        a in btree_map(vec(any::<u8>(), 1..40), vec(any::<u8>(), 0..300), 0..200),
        b in btree_map(vec(any::<u8>(), 1..3000), vec(any::<u8>(), 0..9000), 0..12),
    ) {
        let bytes = write_file(&[("a", &a), ("b", &b)]);
        let (_file, db) = open(&bytes);
        prop_assert!(read_all(&db.unwrap()).unwrap() == [("a".to_owned(), a), ("b".to_owned(), b)]);
    }

    /// The reader need not detect corruption, because the file's hash does. It must never panic,
    /// hang or return more data than the file holds.
    #[test]
    fn reader_survives_any_corrupt_byte(
        offset in any::<prop::sample::Index>(),
        value in any::<u8>(),
        n in 0..2000_u32
    ) {
        let records = make_records(n, 30);
        let mut bytes = write_file(&[("key", &records)]);
        let offset = offset.index(bytes.len());
        bytes[offset] = value;
        let (_file, db) = open(&bytes);
        if let Ok(buckets) = db.and_then(|db| read_all(&db)) {
            prop_assert!(
                buckets
                    .iter()
                    .map(|(_, records)| records.len())
                    .sum::<usize>()
                    <= 70_000
            );
        }
    }
}

/// The offset of the first node with these flags and this many elements or more.
fn find_node(bytes: &[u8], flags: u16, count: u16) -> usize {
    let is_wanted = |offset: &usize| {
        let header = PageHeader::decode(&bytes[*offset..]);
        header.id == (offset / PAGE_BYTES) as u64 && header.flags == flags && header.count >= count
    };
    (0..bytes.len())
        .step_by(PAGE_BYTES)
        .find(is_wanted)
        .unwrap()
}

#[test]
fn cursor_reads_no_more_bytes_than_the_file_has() {
    let mut bytes = write_file(&[
        ("a", &make_records(500, 40)),
        ("b", &make_records(1, 100 * PAGE_BYTES)),
    ]);
    // A branch that spans the rest of the file, and is its own child.
    let offset = find_node(&bytes, BRANCH_PAGE_FLAG, 1);
    let overflow = u32::try_from((bytes.len() - offset) / PAGE_BYTES - 1).unwrap();
    bytes[offset + 12..offset + PAGE_HEADER_BYTES].copy_from_slice(&overflow.to_le_bytes());
    bytes[offset + PAGE_HEADER_BYTES + 8..offset + PAGE_HEADER_BYTES + ELEMENT_BYTES]
        .copy_from_slice(&((offset / PAGE_BYTES) as u64).to_le_bytes());
    let error = read_all(&open(&bytes).1.unwrap()).unwrap_err().to_string();
    assert!(error.contains("page references form a cycle"), "{error}");
}

#[test]
fn cursor_refuses_records_that_overlap() {
    let mut bytes = write_file(&[("key", &make_records(100, 0))]);
    let offset = find_node(&bytes, LEAF_PAGE_FLAG, 100);
    for element in (offset + PAGE_HEADER_BYTES..)
        .step_by(ELEMENT_BYTES)
        .take(100)
    {
        bytes[element + 12..element + ELEMENT_BYTES].copy_from_slice(&2_000_u32.to_le_bytes());
    }
    let error = read_all(&open(&bytes).1.unwrap()).unwrap_err().to_string();
    assert!(error.contains("records overlap"), "{error}");
}

#[test]
fn fuzz_bbolt_reader_returns_no_more_than_the_file_holds() {
    let intact = write_file(&[
        ("a", &make_records(3, 10)),
        ("b", &make_records(2, 2 * PAGE_BYTES)),
        ("key", &make_records(200, 40)),
    ]);
    // Damage goes to page headers and elements. Random offsets would mostly hit values, which the
    // reader does not interpret.
    let corrupt_value = prop_oneof![0..20_u32, 0..20_000_u32, any::<u32>(), Just(u32::MAX)];
    let damage = vec(
        (2..intact.len() / PAGE_BYTES, 0..20_usize, corrupt_value),
        1..4,
    );
    let config = ProptestConfig {
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    };
    proptest!(config, |(damage in damage)| {
        let mut bytes = intact.clone();
        for (page, index, corrupt_value) in damage {
            bytes[page * PAGE_BYTES + 4 * index..][..4]
                .copy_from_slice(&corrupt_value.to_le_bytes());
        }
        let (_file, db) = open(&bytes);
        for (_, records) in db.and_then(|db| read_all(&db)).unwrap_or_default() {
            prop_assert!(
                records
                    .iter()
                    .map(|(key, value)| key.len() + value.len())
                    .sum::<usize>()
                    <= bytes.len()
            );
        }
    });
}
