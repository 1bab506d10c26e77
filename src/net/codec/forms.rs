//! Values and the forms that they have on the wire.
//!
//! Each message is described once, and both directions are made of that: by `messages` where its
//! fields are those of a value, by `forms` where they are not, or only one of several is set.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;

use crate::protocol::message::{Class, Refusal, RequestId, SnapshotRefusal};
use crate::types::{
    Epoch, Expiry, GroupId, Incarnation, Key, KeyspaceId, LogIndex, NodeId, PartitionId, ReplicaId,
    Revision, Term, Timestamp,
};

/// Why a frame cannot be understood: words that name the field at fault.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ConversionError(pub(super) String);

pub(super) type Result<T, E = ConversionError> = std::result::Result<T, E>;

/// A value that has the form `F` on the wire.
pub(super) trait Wire<F>: Sized {
    fn into_wire(self) -> F;

    /// Reads the form that stands in a field, which errors name.
    fn from_wire(form: F, field: &'static str) -> Result<Self>;
}

pub(super) fn required<T>(value: Option<T>, field: &'static str) -> Result<T> {
    value.ok_or_else(|| missing(field))
}

pub(super) fn missing(field: &'static str) -> ConversionError {
    ConversionError(format!("{field} is missing"))
}

pub(super) fn unknown(field: &'static str, value: impl Display) -> ConversionError {
    ConversionError(format!("{field} has the unknown value {value}"))
}

/// Describes the form of a type: each line has a value, its form, and the names that stand in both,
/// behind that of the message whose fields they are. Names are read in this order.
///
/// Where a field must have the form and has none, the message is refused. Without lines, this alone
/// is made, for forms that are written by hand.
macro_rules! forms {
    ($type:ty, $form_type:ty {$(
        ($($value:tt)*) = ($($form:tt)*) $(, $message:ident: $($name:ident)*)?;
    )*}) => {
        impl Wire<$form_type> for $type {
            fn into_wire(self) -> $form_type {
                match self {$(
                    $($value)* => {
                        $($(let $name = $name.into_wire();)*)?
                        $($form)*
                    }
                )*}
            }

            fn from_wire(form: $form_type, _: &'static str) -> Result<Self> {
                Ok(match form {$(
                    $($form)* => {
                        $($(let $name = Wire::from_wire(
                            $name,
                            concat!(stringify!($message), ".", stringify!($name)),
                        )?;)*)?
                        $($value)*
                    }
                )*})
            }
        }

        forms! { $type, $form_type }
    };
    ($type:ty, $form_type:ty) => {
        impl Wire<Option<$form_type>> for $type {
            fn into_wire(self) -> Option<$form_type> {
                Some(self.into_wire())
            }

            fn from_wire(form: Option<$form_type>, field: &'static str) -> Result<Self> {
                Wire::from_wire(required(form, field)?, field)
            }
        }
    };
}
pub(super) use forms;

/// Describes messages with the name and the fields of a value: first the fields that both have,
/// then the others, each as `value: form`.
macro_rules! messages {
    ($($name:ident { $($same:ident),* $(; $($value:ident: $form:ident),*)? })*) => {$(
        forms! { $name, wire::$name {
            ($name { $($same,)* $($($value: $form,)*)? }) =
                (wire::$name { $($same,)* $($($form,)*)? }), $name: $($same)* $($($form)*)?;
        } }
    )*};
}
pub(super) use messages;

/// Checks that columns of a message are as long as the first of them.
macro_rules! check_columns {
    ($message:ident, $form:ident: $first:ident $($other:ident)*) => {
        let message = stringify!($message);
        let first = stringify!($first);
        let expected = $form.$first.len();
        for (other, length) in [$((stringify!($other), $form.$other.len())),*] {
            if length != expected {
                return Err(ConversionError(format!(
                    "{message}.{other} has {length} values, {message}.{first} has {expected}"
                )));
            }
        }
    };
}
pub(super) use check_columns;

/// Values that are their own form.
macro_rules! plain {
    ($($type:ident)*) => {$(
        impl Wire<$type> for $type {
            fn into_wire(self) -> $type {
                self
            }

            fn from_wire(form: $type, _: &'static str) -> Result<Self> {
                Ok(form)
            }
        }
    )*};
}

plain! { bool u32 u64 Bytes }

/// Numbers that are wider on the wire.
macro_rules! narrow {
    ($($type:ident)*) => {$(
        impl Wire<u32> for $type {
            fn into_wire(self) -> u32 {
                u32::from(self)
            }

            fn from_wire(form: u32, field: &'static str) -> Result<Self> {
                $type::try_from(form).map_err(|_| unknown(field, form))
            }
        }
    )*};
}

narrow! { u8 u16 }

/// Types of one field, which travels alone.
macro_rules! wrappers {
    ($($form:ident: $($type:ident)*;)*) => {$($(
        impl Wire<$form> for $type {
            fn into_wire(self) -> $form {
                self.0.into_wire()
            }

            fn from_wire(form: $form, field: &'static str) -> Result<Self> {
                Wire::from_wire(form, field).map($type)
            }
        }
    )*)*};
}

wrappers! {
    u64: Epoch Expiry Incarnation LogIndex NodeId ReplicaId RequestId Revision Term Timestamp;
    u32: GroupId KeyspaceId PartitionId;
    Bytes: Key;
}

/// Enums that travel by their numbers. Where none has the 0, it says that the field is not set.
macro_rules! numbered {
    ($($type:ident)*) => {$(
        impl Wire<i32> for $type {
            fn into_wire(self) -> i32 {
                self as i32
            }

            fn from_wire(form: i32, field: &'static str) -> Result<Self> {
                required(Option::from_wire(form, field)?, field)
            }
        }

        impl Wire<i32> for Option<$type> {
            fn into_wire(self) -> i32 {
                self.map_or(0, |it| it as i32)
            }

            fn from_wire(form: i32, field: &'static str) -> Result<Self> {
                let known = $type::ALL.into_iter().find(|it| *it as i32 == form);
                if known.is_none() && form != 0 { Err(unknown(field, form)) } else { Ok(known) }
            }
        }
    )*};
}

numbered! { Class Refusal SnapshotRefusal }

/// Whole microseconds: finer than any timeout needs.
impl Wire<u64> for Duration {
    fn into_wire(self) -> u64 {
        u64::try_from(self.as_micros()).unwrap_or(u64::MAX)
    }

    fn from_wire(form: u64, _: &'static str) -> Result<Self> {
        Ok(Duration::from_micros(form))
    }
}

impl<T: Wire<F>, F> Wire<Option<F>> for Option<T> {
    fn into_wire(self) -> Option<F> {
        self.map(T::into_wire)
    }

    fn from_wire(form: Option<F>, field: &'static str) -> Result<Self> {
        form.map(|form| T::from_wire(form, field)).transpose()
    }
}

impl<T: Wire<F>, F> Wire<Vec<F>> for Vec<T> {
    fn into_wire(self) -> Vec<F> {
        self.into_iter().map(T::into_wire).collect()
    }

    fn from_wire(form: Vec<F>, field: &'static str) -> Result<Self> {
        form.into_iter().map(|form| T::from_wire(form, field)).collect()
    }
}

impl<T: Wire<F>, F> Wire<F> for Box<T> {
    fn into_wire(self) -> F {
        (*self).into_wire()
    }

    fn from_wire(form: F, field: &'static str) -> Result<Self> {
        T::from_wire(form, field).map(Box::new)
    }
}
