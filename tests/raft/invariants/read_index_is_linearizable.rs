//! A read index covers every entry that was committed when the read was requested (Ongaro 2014,
//! section 6.4).

use std::collections::BTreeMap;

use coterie_core::types::LogIndex;

use super::{Event, Invariant, InvariantInput, ensure};

/// Tracks the minimum index that each pending read must observe.
#[derive(Default)]
pub(super) struct ReadIndexIsLinearizable {
    min_indexes: BTreeMap<u64, LogIndex>,
}

impl Invariant for ReadIndexIsLinearizable {
    fn check(&mut self, view: InvariantInput<'_>) -> Result<(), String> {
        for event in view.events {
            match event {
                Event::ReadRequested { token, min_index } => {
                    self.min_indexes.insert(*token, *min_index);
                }
                Event::ReadServed(read) => {
                    let min_index = self.min_indexes.remove(&read.token);
                    ensure(min_index.is_some_and(|min_index| min_index <= read.index), || {
                        let id = view.id();
                        format!(
                            "replica {id} served {read:?}, but the commit index at request time \
                             was {min_index:?}"
                        )
                    })?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}
