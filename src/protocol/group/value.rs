//! The value that an action makes of what a key holds.
//!
//! A value is bytes or a set. A number is its decimal digits. A set is kept as an array in JSON,
//! with its elements in the order of their bytes, which is how quorum keyspaces show theirs.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::protocol::group::command::{Action, SetUpdate};
use crate::protocol::group::refusal::ValueProblem;
use crate::protocol::group::stored::Stored;
use crate::protocol::planted::{Planted, planted};
use crate::types::Expiry;

/// A key's content after an action, and the numbers that the action tells.
#[derive(Debug, Default)]
pub(crate) struct Made {
    pub(crate) value: Option<Bytes>,
    pub(crate) is_set: bool,
    pub(crate) expires_at: Option<Expiry>,
    pub(crate) count: i64,
    pub(crate) elements: u32,
}

impl Made {
    /// Carries an action out, whose condition holds; `held` is what the key has, if that is a
    /// value.
    pub(crate) fn by(action: &Action, held: Option<&Stored>) -> Result<Made, ValueProblem> {
        let end = held.and_then(|held| held.expires_at);
        let new = |value: &Bytes| Made { value: Some(value.clone()), ..Made::default() };
        let kept = |expires_at| {
            let held = held.cloned().unwrap_or_default();
            Made { value: held.value, is_set: held.is_set, expires_at, ..Made::default() }
        };
        Ok(match action {
            Action::Put(value) => new(value),
            Action::GetAndSet(value) => {
                text(held)?;
                new(value)
            }
            Action::Replace(value) => Made { expires_at: end, ..new(value) },
            Action::Append(suffix) => {
                let longer = Bytes::from([text(held)?, suffix].concat());
                Made { expires_at: end, ..new(&longer) }
            }
            Action::CompareAndSet { then, .. } => Made { value: then.clone(), ..Made::default() },
            Action::Delete | Action::GetAndDelete => Made::default(),
            Action::Add(by) => {
                let count = number(held)?.checked_add(*by).ok_or(ValueProblem::Overflow)?;
                Made { count, expires_at: end, ..new(&count.to_string().into()) }
            }
            Action::UpdateSet(update) => Made { expires_at: end, ..updated(update, held)? },
            Action::Check(_) | Action::Read => kept(end),
            Action::SetEnd(_) if end.is_some() && planted(Planted::RenewalIgnored) => kept(end),
            Action::SetEnd(end) => kept(*end),
        })
    }
}

impl Stored {
    /// The actions that give a key this content, whatever it holds.
    pub(crate) fn into_actions(self) -> Vec<Action> {
        let end = self.expires_at.map(|end| Action::SetEnd(Some(end)));
        let mut actions = match self.value {
            Some(array) if self.is_set => {
                let add = elements(&array).map(|it| Bytes::from(it.into_owned())).collect();
                vec![Action::Delete, Action::UpdateSet(SetUpdate { add, ..SetUpdate::default() })]
            }
            value => vec![value.map_or(Action::Delete, Action::Put)],
        };
        actions.extend(end);
        actions
    }
}

/// The bytes of a value that is no set; an absent one counts as empty.
fn text(held: Option<&Stored>) -> Result<&[u8], ValueProblem> {
    match held {
        Some(held) if held.is_set => Err(ValueProblem::IsSet),
        held => Ok(held.and_then(|held| held.value.as_deref()).unwrap_or_default()),
    }
}

/// The number that a key holds, in the form in which an addition leaves it: "+1" and "01" are text.
fn number(held: Option<&Stored>) -> Result<i64, ValueProblem> {
    if held.is_none() {
        return Ok(0);
    }
    let digits = text(held)?;
    let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<i64>().ok());
    let number = number.filter(|number| number.to_string().as_bytes() == digits);
    number.ok_or(ValueProblem::IsNoNumber)
}

/// An element of a set, which is mostly as the array has it. All groups of a node wait while a set
/// is changed, so nothing is copied that need not be.
#[derive(PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
struct Element<'a>(#[serde(borrow)] Cow<'a, str>);

/// The elements in the array that a set is kept as, in the order of their bytes.
pub(crate) fn elements(array: &[u8]) -> impl ExactSizeIterator<Item = Cow<'_, str>> {
    // Only nodes write such arrays.
    let elements: Vec<Element<'_>> = serde_json::from_slice(array).unwrap_or_default();
    elements.into_iter().map(|Element(it)| it)
}

fn updated(
    SetUpdate { add, remove, .. }: &SetUpdate,
    held: Option<&Stored>,
) -> Result<Made, ValueProblem> {
    let mut elements: Vec<Element<'_>> = match held {
        None => Vec::new(),
        Some(held) => {
            let array = held.value.as_deref().filter(|_| held.is_set);
            let elements = array.and_then(|array| serde_json::from_slice(array).ok());
            elements.ok_or(ValueProblem::IsNoSet)?
        }
    };
    let before = elements.len();
    let goes = |it: &[u8]| remove.contains(it) && !add.contains(it);
    elements.retain(|Element(it)| !goes(it.as_bytes()));
    let gone = before - elements.len();
    // No command has elements that are no text.
    let new = add.iter().map(|it| Element(String::from_utf8_lossy(it)));
    let new: Vec<_> = new.filter(|it| elements.binary_search(it).is_err()).collect();
    let count = (gone + new.len()) as i64;
    elements.extend(new);
    // Both parts are in order.
    elements.sort();
    let array = serde_json::to_string(&elements).expect("invariant: texts can be written as JSON");
    Ok(Made {
        value: (!elements.is_empty()).then(|| array.into()),
        is_set: true,
        count,
        elements: elements.len() as u32,
        ..Made::default()
    })
}
