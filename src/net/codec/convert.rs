//! The [`Wire`] trait, which converts values to and from their protobuf types, and macros that
//! implement it.
//!
//! Each mapping is declared once and generates both directions. Use `messages!` if the protobuf
//! message has the same fields as the Rust struct. Use `forms!` if the two types have different
//! shapes, or if the protobuf type is a `oneof`.

use std::time::Duration;

use bytes::Bytes;
use coterie_core::message::{ReplicaRejection, RequestId, SnapshotRejection, TrafficClass};
use coterie_core::types::{
    Epoch, Expiry, GroupId, Incarnation, Key, KeyspaceId, LogIndex, NodeId, PartitionId, ReplicaId,
    Revision, Term, Timestamp,
};
use coterie_core::version::dvv::SiblingsDecodeError;

/// An error decoding a frame. The message names the invalid field.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConversionError {
    #[error("{field} is missing")]
    Missing { field: &'static str },
    #[error("{field} has unknown value {value}")]
    Unknown { field: &'static str, value: i64 },
    #[error("{field} must not be 0")]
    Zero { field: &'static str },
    #[error("{field} contains {value} twice")]
    Duplicate { field: &'static str, value: u64 },
    #[error("{message}.{column} has {length} values, {message}.{first} has {expected}")]
    ColumnLength {
        message: &'static str,
        column: &'static str,
        length: usize,
        first: &'static str,
        expected: usize,
    },
    #[error("Membership.replicas does not contain {replica} from {field}")]
    UnlistedReplica { field: &'static str, replica: u64 },
    #[error("CrdtUpdate.context {0}")]
    InvalidContext(SiblingsDecodeError),
    #[error("CrdtUpdate sets more than one of value, add and elements")]
    ConflictingCrdtChanges,
    #[error("unexpected Hello after the handshake")]
    UnexpectedHello,
}

pub(crate) type Result<T, E = ConversionError> = std::result::Result<T, E>;

/// A value that is represented on the wire by the protobuf type `F`.
pub(super) trait Wire<F>: Sized {
    fn into_wire(self) -> F;

    /// Converts from the wire type. `field` is the field name to use in errors.
    fn from_wire(form: F, field: &'static str) -> Result<Self>;
}

/// Returns the value of a required protobuf field, or an error that names `field` if it is unset.
pub(super) fn required<T>(value: Option<T>, field: &'static str) -> Result<T> {
    value.ok_or_else(|| missing(field))
}

/// Creates the error for a required protobuf field that is unset.
pub(super) fn missing(field: &'static str) -> ConversionError {
    ConversionError::Missing { field }
}

/// Creates the error for a protobuf field whose value is out of range or not a known enum variant.
pub(super) fn unknown(field: &'static str, value: impl Into<i64>) -> ConversionError {
    ConversionError::Unknown { field, value: value.into() }
}

/// Implements [`Wire`] for a Rust type whose shape differs from that of its protobuf type.
///
/// Each rule has the form `(Rust pattern) = (protobuf pattern), MessageName: fields;`, and
/// generates the conversion in both directions. `fields` lists the variables that both patterns
/// bind, which are converted in that order. `MessageName` is only used in error messages.
///
/// The macro also implements `Wire<Option<F>>` for the protobuf type `F`, which rejects an unset
/// field. If no rules are given, it generates only that impl, and `Wire<F>` must be written by
/// hand.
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

/// Implements [`Wire`] for structs that map field by field to a protobuf message of the same name.
///
/// For each struct, first list the fields that have the same name in both types. Then, after a
/// semicolon, list the remaining fields as `rust_field: protobuf_field`.
macro_rules! messages {
    ($($name:ident { $($same:ident),* $(; $($value:ident: $form:ident),*)? })*) => {$(
        forms! { $name, wire::$name {
            ($name { $($same,)* $($($value: $form,)*)? }) =
                (wire::$name { $($same,)* $($($form,)*)? }), $name: $($same)* $($($form)*)?;
        } }
    )*};
}
pub(super) use messages;

/// Checks that all columns (parallel repeated fields) of a protobuf message have the same length as
/// the first column. If they do not, the function that invokes the macro returns a
/// [`ConversionError`].
macro_rules! check_columns {
    ($message:ident, $form:ident: $first:ident $($other:ident)*) => {
        let message = stringify!($message);
        let first = stringify!($first);
        let expected = $form.$first.len();
        for (column, length) in [$((stringify!($other), $form.$other.len())),*] {
            if length != expected {
                return Err(ConversionError::ColumnLength {
                    message,
                    column,
                    length,
                    first,
                    expected,
                });
            }
        }
    };
}
pub(super) use check_columns;

/// Implements [`Wire`] for types that need no conversion.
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

/// Implements [`Wire`] for integers that are widened to `u32` on the wire.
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

/// Implements [`Wire`] for newtypes, which are encoded as their inner value.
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

/// Implements [`Wire`] for fieldless enums and for `Option`s of them. A variant is encoded as its
/// discriminant, and `None` as 0. If the enum has a variant with discriminant 0, then 0 decodes to
/// that variant instead of `None`.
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

numbered! { TrafficClass ReplicaRejection SnapshotRejection }

/// A `Duration` is encoded in whole microseconds, which is precise enough for timeouts.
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
