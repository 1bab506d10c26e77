use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::{btree_map, btree_set, vec};
use proptest::prelude::*;
use smallvec::SmallVec;

use super::*;
use crate::types::tampering::any_tampered_copy;

const FORMAT: Format = Format { name: "a sample", version: 1 };

#[derive(Clone, Debug, PartialEq)]
struct Sample {
    signed: i64,
    narrow: Option<u16>,
    text: Result<String, bool>,
    values: SmallVec<Bytes, 1>,
    set: BTreeSet<u32>,
    map: BTreeMap<u64, [u8; 2]>,
}

codec_structs! { Sample { signed, narrow, text, values, set, map } }

/// A type that is recursive through each kind of container.
#[derive(Debug, PartialEq)]
enum Tree {
    Leaf,
    Boxed(Box<Tree>),
    List(Vec<Tree>),
    Map(BTreeMap<u8, Tree>),
}

codec_enum! { Tree {
    0 => (Tree::Leaf);
    1 => (Tree::Boxed(child)) child;
    2 => (Tree::List(children)) children;
    3 => (Tree::Map(children)) children;
} }

fn any_sample() -> impl Strategy<Value = Sample> {
    let values = vec(vec(any::<u8>(), 0..200).prop_map(Bytes::from), 0..3);
    let set = btree_set(any::<u32>(), 0..4);
    let map = btree_map(any::<u64>(), any::<[u8; 2]>(), 0..4);
    (any::<(i64, Option<u16>, Result<String, bool>)>(), values, set, map).prop_map(
        |((signed, narrow, text), values, set, map)| Sample {
            signed,
            narrow,
            text,
            values: values.into(),
            set,
            map,
        },
    )
}

fn encode(value: &impl Codec) -> Vec<u8> {
    encode_to_vec(&|writer| value.write(writer))
}

fn decode<T: Codec>(bytes: &[u8]) -> Result<T, DecodeError> {
    T::read(&mut Reader::new(bytes), "field")
}

fn invalid<T>(problem: &'static str) -> Result<T, DecodeError> {
    Err(DecodeError::Invalid { field: "field", problem })
}

proptest! {
    #[test]
    fn value_round_trips_in_a_buffer_of_the_measured_size(sample in any_sample()) {
        let bytes = encode(&sample);
        prop_assert_eq!(bytes.len(), encoded_len(&|writer| sample.write(writer)));
        prop_assert_eq!(bytes.capacity(), bytes.len());
        prop_assert_eq!(decode(&bytes), Ok(sample));
    }

    #[test]
    fn corrupt_input_is_rejected_or_is_the_only_encoding_of_a_value(
        bytes in any_sample()
            .prop_flat_map(|sample| any_tampered_copy(FORMAT.encode(&sample).to_vec())),
    ) {
        if let Ok(sample) = FORMAT.decode::<Sample>(Reader::new(&bytes)) {
            prop_assert_eq!(FORMAT.encode(&sample), bytes);
        }
    }
}

#[test]
fn encoding_of_integers_is_stable() {
    assert_eq!([0_u64, 127, 128].map(|number| encode(&number)), [&[0][..], &[127], &[0x80, 1]]);
    assert_eq!([0_i64, -1, 1, -2].map(|number| encode(&number)), [[0], [1], [2], [3]]);
    for number in [i64::MIN, i64::MAX] {
        assert_eq!(decode(&encode(&number)), Ok(number));
    }
}

#[test]
fn alternative_encodings_are_rejected() {
    assert_eq!(decode::<u64>(&[0x81, 0]), invalid("has superfluous bytes"));
    assert_eq!(decode::<u64>(&[0xff; 10]), invalid("exceeds 64 bits"));
    assert_eq!(decode::<BTreeSet<u8>>(&[2, 5, 5]), invalid("contains a duplicate"));
    assert_eq!(decode::<BTreeSet<u8>>(&[2, 5, 4]), invalid("is not in ascending order"));
    assert_eq!(decode::<BTreeMap<u8, ()>>(&[2, 5, 4]), invalid("is not in ascending order"));
    assert_eq!(decode::<bool>(&[2]), Err(DecodeError::Unknown { field: "field", value: 2 }));
}

#[test]
fn declared_length_does_not_determine_the_allocation() {
    let huge = encode(&(usize::MAX / 2));
    let missing = DecodeError::Missing { field: "field" };
    assert_eq!(decode::<Vec<u64>>(&huge), Err(missing));
    assert_eq!(decode::<SmallVec<u64, 1>>(&huge), Err(missing));
    assert_eq!(decode::<Bytes>(&huge), Err(missing));
}

#[test]
fn recursion_through_any_container_is_limited() {
    for level in [&[1][..], &[2, 1], &[3, 1, 0]] {
        let nested = |depth| decode::<Tree>(&[level.repeat(depth), vec![0]].concat());
        assert!(nested(MAX_DEPTH).is_ok(), "{level:?}");
        let error = nested(MAX_DEPTH + 1).unwrap_err();
        assert!(matches!(error, DecodeError::Invalid { problem: "is nested too deeply", .. }));
    }
}

#[test]
fn sibling_containers_do_not_count_as_nesting() {
    let child = || Tree::Boxed(Box::new(Tree::List(vec![Tree::Map(BTreeMap::new())])));
    let tree = Tree::List(std::iter::repeat_with(child).take(2 * MAX_DEPTH).collect());
    assert_eq!(decode(&encode(&tree)), Ok(tree));
}

#[test]
fn only_a_sharing_reader_returns_slices_of_its_input() {
    let input = FORMAT.encode(&Bytes::from_static(b"value"));
    let is_slice = |reader| {
        let value: Bytes = FORMAT.decode(reader).unwrap();
        input.as_ptr_range().contains(&value.as_ptr())
    };
    assert!(is_slice(Reader::sharing(&input)));
    assert!(!is_slice(Reader::new(&input)));
}

#[test]
fn format_rejects_other_versions_and_trailing_bytes() {
    let decode = |bytes: &[u8]| FORMAT.decode::<u8>(Reader::new(bytes));
    assert_eq!(decode(&[1, 7]), Ok(7));
    assert_eq!(
        decode(&[NEWEST_VERSION + 1, 7]),
        Err(DecodeError::UnknownVersion { format: "a sample", version: NEWEST_VERSION + 1 })
    );
    assert_eq!(decode(&[1, 7, 0, 0]), Err(DecodeError::TrailingBytes { bytes: 2 }));
}

#[test]
fn memory_limit_covers_the_items_of_all_lists() {
    let lists = vec![vec![0_u64; 100]; 3];
    let bytes = encode_to_vec(&|writer| lists.write(writer));
    let decode = |max_bytes| {
        Vec::<Vec<u64>>::read(&mut Reader::new(&bytes).with_max_item_bytes(max_bytes), "lists")
    };
    let needed_bytes = 3 * (size_of::<Vec<u64>>() + 100 * size_of::<u64>());
    assert_eq!(decode(needed_bytes).as_ref(), Ok(&lists));
    assert!(matches!(decode(needed_bytes - 1), Err(DecodeError::Invalid { .. })));
}

#[derive(Debug, PartialEq)]
struct Grown {
    added: u8,
    original: u8,
}

codec_structs! { Grown { added since 2, original } }

#[derive(Debug, PartialEq)]
enum Outer {
    Pair(Grown, u8),
}

codec_enum! { Outer { 9 => (Outer::Pair(grown, added)) grown, added since 3; } }

#[test]
fn added_fields_are_encoded_only_from_their_version_on() {
    let pair = |added, outer| Outer::Pair(Grown { added, original: 6 }, outer);
    for (version, bytes, decoded) in [
        (1_u8, vec![1_u8, 9, 6], pair(0, 0)),
        (2, vec![2, 9, 5, 6], pair(5, 0)),
        (3, vec![3, 9, 5, 6, 7], pair(5, 7)),
    ] {
        assert_eq!(Format { version, ..FORMAT }.encode(&pair(5, 7)), bytes);
        let mut reader = Reader::new(&bytes[1..]);
        reader.version = version;
        assert_eq!(Outer::read(&mut reader, "field"), Ok(decoded));
        assert_eq!(reader.finish(), Ok(()));
    }
}

#[test]
fn format_writes_only_versions_that_it_can_read() {
    assert_eq!([0, 1, 256].map(|active| FORMAT.at(active).version), [1, 1, NEWEST_VERSION]);
}
