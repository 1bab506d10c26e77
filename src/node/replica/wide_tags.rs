//! Finds hash tags with very many rows during a scan of a partition, in constant memory.
//!
//! When the sketch is full, a new tag replaces the one with the fewest rows, and is counted from
//! zero. A count is therefore never too high. It is exact if the tag's keys are adjacent, as they
//! are if the application lists them.

use coterie_core::codec::codec_structs;
use coterie_core::types::Key;
use coterie_primitives::placement::hash_tag;

/// A tag is *wide* if it has more rows than this, including tombstones.
const MAX_TAG_ROWS: u64 = 1_000_000;

/// The number of tags that a sketch tracks.
const MAX_TRACKED_TAGS: usize = 8;

/// A hash tag and its number of rows.
#[derive(Clone, Debug)]
pub(crate) struct TagSize {
    /// The first key that was counted.
    pub(crate) key: Key,
    pub(crate) rows: u64,
}

codec_structs! { TagSize { key, rows } }

impl TagSize {
    pub(crate) fn tag(&self) -> &[u8] {
        hash_tag(self.key.as_bytes()).unwrap_or_default()
    }
}

/// The tags with the most rows among those that a scan has passed.
#[derive(Clone, Default)]
pub(crate) struct TagSketch {
    tags: Vec<TagSize>,
}

impl TagSketch {
    pub(crate) fn add_row(&mut self, key: &Key) {
        let Some(tag) = hash_tag(key.as_bytes()) else { return };
        if let Some(size) = self.tags.iter_mut().find(|size| size.tag() == tag) {
            size.rows += 1;
            return;
        }
        let new = TagSize { key: key.clone(), rows: 1 };
        if self.tags.len() < MAX_TRACKED_TAGS {
            self.tags.push(new);
        } else if let Some(smallest) = self.tags.iter_mut().min_by_key(|size| size.rows) {
            *smallest = new;
        }
    }

    /// Returns the tag with the most rows, if it is wide.
    pub(crate) fn into_wide_tag(self) -> Option<TagSize> {
        self.tags.into_iter().filter(|size| size.rows > MAX_TAG_ROWS).max_by_key(|size| size.rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_tag_is_found_among_many_small_ones() {
        let mut sketch = TagSketch::default();
        let add_small_tags = |sketch: &mut TagSketch| {
            (0..100).for_each(|number| sketch.add_row(&Key::from(format!("{{{number}}}"))));
        };
        add_small_tags(&mut sketch);
        let key = Key::from("{q}1");
        (0..MAX_TAG_ROWS).for_each(|_| sketch.add_row(&key));
        add_small_tags(&mut sketch);
        assert!(sketch.clone().into_wide_tag().is_none());
        sketch.add_row(&Key::from("other/{q}"));
        let wide = sketch.into_wide_tag().expect("the tag is above the limit");
        assert_eq!((wide.tag(), wide.rows), (&b"q"[..], MAX_TAG_ROWS + 1));
    }
}
