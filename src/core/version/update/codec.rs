//! The encoding in which a coordinator sends an update to an owner.

use bytes::{Buf, BufMut, Bytes};

use super::{CrdtChange, RowUpdate};
use crate::types::Expiry;
use crate::version::dvv::codec::{
    FORMAT_VERSION, put_bytes, put_count, put_elements, require, take_bytes, take_elements,
    take_format_version,
};
use crate::version::dvv::{Context, CrdtDecodeError};
use crate::version::fields::{FieldAction, FieldOperation};

const PUT_TAG: u8 = 0;
const DELETE_TAG: u8 = 1;
const FIELDS_TAG: u8 = 2;
const EXPIRE_TAG: u8 = 3;

const SET_TAG: u8 = 0;
const INCREMENT_TAG: u8 = 1;
const ADD_ELEMENTS_TAG: u8 = 2;
const REMOVE_ELEMENTS_TAG: u8 = 3;
const REMOVE_TAG: u8 = 4;

pub(super) fn encode_update(update: &RowUpdate) -> Bytes {
    let mut out = vec![FORMAT_VERSION];
    // An absent context is empty. An encoded one never is.
    put_bytes(&mut out, &update.context.as_ref().map(Context::encode).unwrap_or_default());
    put_bytes(&mut out, &update.observed.encode());
    out.put_u8(u8::from(update.has_skipped_read));
    for expiry in [update.expiry, update.default_expiry] {
        out.put_u8(u8::from(expiry.is_some()));
        out.extend(expiry.into_iter().flat_map(|expiry| expiry.0.to_be_bytes()));
    }
    match &update.change {
        CrdtChange::Put(value) => {
            out.put_u8(PUT_TAG);
            put_bytes(&mut out, value);
        }
        CrdtChange::Delete => out.put_u8(DELETE_TAG),
        CrdtChange::Fields(operations) => {
            out.put_u8(FIELDS_TAG);
            put_count(&mut out, operations.len());
            operations.iter().for_each(|operation| put_operation(&mut out, operation));
        }
        CrdtChange::Expire => out.put_u8(EXPIRE_TAG),
    }
    Bytes::from(out)
}

pub(super) fn decode_update(mut bytes: Bytes) -> Result<RowUpdate, CrdtDecodeError> {
    take_format_version(&mut bytes)?;
    let context = take_bytes(&mut bytes)?;
    let context = if context.is_empty() { None } else { Some(Context::decode(context)?) };
    let observed = Context::decode(take_bytes(&mut bytes)?)?;
    let has_skipped_read = match bytes.try_get_u8()? {
        0 => false,
        1 => true,
        _ => return Err(CrdtDecodeError::Malformed),
    };
    let expiry = take_expiry(&mut bytes)?;
    let default_expiry = take_expiry(&mut bytes)?;
    let change = match bytes.try_get_u8()? {
        PUT_TAG => CrdtChange::Put(take_bytes(&mut bytes)?),
        DELETE_TAG => CrdtChange::Delete,
        FIELDS_TAG => {
            let count = bytes.try_get_u32()?;
            let operations = (0..count).map(|_| take_operation(&mut bytes));
            CrdtChange::Fields(operations.collect::<Result<_, _>>()?)
        }
        EXPIRE_TAG => CrdtChange::Expire,
        _ => return Err(CrdtDecodeError::Malformed),
    };
    require(bytes.is_empty())?;
    Ok(RowUpdate { change, context, observed, has_skipped_read, expiry, default_expiry })
}

fn take_expiry(bytes: &mut Bytes) -> Result<Option<Expiry>, CrdtDecodeError> {
    match bytes.try_get_u8()? {
        0 => Ok(None),
        1 => Ok(Some(Expiry(bytes.try_get_u64()?))),
        _ => Err(CrdtDecodeError::Malformed),
    }
}

fn put_operation(out: &mut Vec<u8>, operation: &FieldOperation) {
    put_bytes(out, &operation.field);
    match &operation.action {
        FieldAction::Set(value) => {
            out.put_u8(SET_TAG);
            put_bytes(out, value);
        }
        FieldAction::Increment(by) => {
            out.put_u8(INCREMENT_TAG);
            out.put_i64(*by);
        }
        FieldAction::AddElements(elements) => {
            out.put_u8(ADD_ELEMENTS_TAG);
            put_elements(out, elements);
        }
        FieldAction::RemoveElements(elements) => {
            out.put_u8(REMOVE_ELEMENTS_TAG);
            put_elements(out, elements);
        }
        FieldAction::Remove => out.put_u8(REMOVE_TAG),
    }
}

fn take_operation(bytes: &mut Bytes) -> Result<FieldOperation, CrdtDecodeError> {
    let field = take_bytes(bytes)?;
    let action = match bytes.try_get_u8()? {
        SET_TAG => FieldAction::Set(take_bytes(bytes)?),
        INCREMENT_TAG => FieldAction::Increment(bytes.try_get_i64()?),
        ADD_ELEMENTS_TAG => FieldAction::AddElements(take_elements(bytes)?),
        REMOVE_ELEMENTS_TAG => FieldAction::RemoveElements(take_elements(bytes)?),
        REMOVE_TAG => FieldAction::Remove,
        _ => return Err(CrdtDecodeError::Malformed),
    };
    Ok(FieldOperation { field, action })
}
