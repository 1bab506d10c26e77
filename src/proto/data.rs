//! Conversions between raw values and the `data` fields of messages.

use bytes::Bytes;

use crate::v1;

/// Returns the value as a string if it is valid UTF-8, and the original bytes otherwise.
pub fn text_or_bytes(value: Bytes) -> Result<String, Bytes> {
    match std::str::from_utf8(&value) {
        Ok(text) => Ok(text.to_owned()),
        Err(_) => Err(value),
    }
}

/// Implements conversions between `Bytes` and the `data` oneof of each listed message.
///
/// A value is sent as text if it is valid UTF-8, so that it is readable in tools such as grpcurl,
/// and as bytes otherwise. Prost generates a separate type for each oneof, hence the macro.
macro_rules! impl_data_conversions {
    ($($message:ident)*) => {$(
        impl From<v1::$message::Data> for Bytes {
            fn from(data: v1::$message::Data) -> Self {
                match data {
                    v1::$message::Data::Value(text) => Bytes::from(text),
                    v1::$message::Data::ValueBytes(bytes) => bytes,
                }
            }
        }

        impl From<Bytes> for v1::$message::Data {
            fn from(value: Bytes) -> Self {
                match text_or_bytes(value) {
                    Ok(text) => v1::$message::Data::Value(text),
                    Err(bytes) => v1::$message::Data::ValueBytes(bytes),
                }
            }
        }
    )*};
}

impl_data_conversions! {
    put_request put_response append_request sibling get_response listed_row batch_get_result
    batch_put_item watch_event
}

impl From<Bytes> for v1::Sibling {
    fn from(value: Bytes) -> Self {
        v1::Sibling { data: Some(value.into()) }
    }
}
