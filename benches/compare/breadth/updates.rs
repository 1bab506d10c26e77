//! Transactions, conditions, fields and leases, for which Coterie and etcd have different requests.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use coterie_proto::v1;
use tonic::Code;

use crate::compare::breadth::endpoint::concurrently;
use crate::compare::breadth::key_set::{Entry, KeySet};
use crate::compare::breadth::redis::COLLECTION;
use crate::compare::breadth::site::{Site, timed};
use crate::compare::breadth::store::{self, request_count, verify_written};
use crate::compare::cluster::find_shards;
use crate::compare::etcd::{Compare, RequestOp};

const ACCOUNTS: usize = 10;
/// Number of keys among which the accounts are chosen.
const ACCOUNT_CANDIDATES: u32 = 64;
const TRANSFER_CALLERS: usize = 16;
const LEASE_TTL: Duration = Duration::from_secs(60);

pub(super) async fn atomic_batch(site: &Site) -> Result<Duration> {
    if site.endpoint.is_etcd() {
        return store::put_many(site).await;
    }
    let keys = KeySet::with_hash_tag(site.size);
    let write = |(key, value): Entry| {
        let action = Some(v1::batch_write::Action::PutBytes(value));
        v1::BatchWrite { key, action, ..Default::default() }
    };
    let request = v1::WriteBatchRequest {
        keyspace: site.endpoint.keyspace.clone(),
        writes: keys.entries(0..keys.len).into_iter().map(write).collect(),
        ..Default::default()
    };
    let (elapsed, _) = timed(site.endpoint.kv().write_batch(request)).await?;
    verify_written(site, &keys).await?;
    Ok(elapsed)
}

/// Runs a transaction, and retries it after a conflict.
async fn transact(site: &Site, actions: Vec<(String, v1::operation::Action)>) -> Result<()> {
    let operation =
        |(key, action)| v1::Operation { key, action: Some(action), ..Default::default() };
    let request = v1::TransactRequest {
        keyspace: site.endpoint.keyspace.clone(),
        operations: actions.into_iter().map(operation).collect(),
        session: None,
    };
    loop {
        match site.endpoint.kv().transact(request.clone()).await {
            Err(status) if status.code() == Code::Aborted => {}
            result => return Ok(result.map(drop)?),
        }
    }
}

pub(super) async fn transaction(site: &Site) -> Result<Duration> {
    if site.endpoint.is_etcd() {
        return store::put_many(site).await;
    }
    let keys = KeySet::new(site.size);
    let put = |(key, value): Entry| (key, v1::operation::Action::PutBytes(value));
    let puts = keys.entries(0..keys.len).into_iter().map(put).collect();
    let (elapsed, ()) = timed(transact(site, puts)).await?;
    verify_written(site, &keys).await?;
    Ok(elapsed)
}

/// Moves amounts between accounts. etcd cannot add, so it only overwrites both accounts. That is
/// less than the read and the conditional write that an application would need.
pub(super) async fn transfers(site: &Site) -> Result<Duration> {
    let endpoint = &site.endpoint;
    let mut accounts = KeySet::new(ACCOUNT_CANDIDATES).keys();
    if !endpoint.is_etcd() {
        let candidates = accounts.iter().cloned();
        let shards = find_shards(endpoint.servers[0], &endpoint.keyspace, candidates).await?;
        let by_shard: BTreeMap<u32, String> = shards.into_iter().zip(accounts).collect();
        accounts = by_shard.into_values().collect();
    }
    accounts.truncate(ACCOUNTS);
    let store = endpoint.grpc();
    store.put_many(accounts.iter().map(|key| (key.clone(), "0".into())).collect()).await?;
    let count = accounts.len();
    let pair = |_| {
        let from = rand::random_range(0..count);
        [from, (from + rand::random_range(1..count)) % count]
    };
    let pairs: Vec<[usize; 2]> = (0..site.size).map(pair).collect();
    let transfers = concurrently(TRANSFER_CALLERS, pairs.iter(), async |pair| {
        let [from, to] = pair.map(|index| accounts[index].clone());
        if endpoint.is_etcd() {
            return store.put_many(vec![(from, "0".into()), (to, "0".into())]).await;
        }
        let add = v1::operation::Action::Add;
        transact(site, vec![(from, add(-1)), (to, add(1))]).await
    });
    let (elapsed, ()) = timed(transfers).await?;
    let mut balances = vec![0; count];
    for &[from, to] in pairs.iter().filter(|_| !endpoint.is_etcd()) {
        balances[from] -= 1;
        balances[to] += 1;
    }
    for (account, balance) in accounts.into_iter().zip(balances) {
        ensure!(store.get(account).await? == balance.to_string(), "a balance is wrong");
    }
    Ok(elapsed)
}

pub(super) async fn compare_and_set(site: &Site) -> Result<Duration> {
    let keys = KeySet::new(1);
    let (key, value) = keys.entry(0);
    site.endpoint.grpc().put((key.clone(), "old".into())).await?;
    let elapsed = if site.endpoint.is_etcd() {
        let condition = Some(Compare::value_is(key.clone(), "old".into()));
        timed(site.endpoint.etcd().txn(condition, vec![RequestOp::put(key, value)])).await?.0
    } else {
        let request = v1::PutRequest {
            key,
            data: Some(v1::put_request::Data::ValueBytes(value)),
            keyspace: site.endpoint.keyspace.clone(),
            condition: Some(v1::Condition {
                expect: Some(v1::condition::Expect::Value("old".into())),
            }),
            ..Default::default()
        };
        timed(site.endpoint.kv().put(request)).await?.0
    };
    verify_written(site, &keys).await?;
    Ok(elapsed)
}

/// Applies one action to each of the named fields.
async fn update(
    site: &Site,
    key: &str,
    actions: Vec<(String, v1::field_operation::Action)>,
    condition: Option<v1::Condition>,
) -> Result<Vec<v1::FieldResult>> {
    let operation = |(field, action)| v1::FieldOperation { field, action: Some(action) };
    let request = v1::UpdateRequest {
        key: key.to_owned(),
        operations: actions.into_iter().map(operation).collect(),
        keyspace: site.endpoint.keyspace.clone(),
        condition,
        ..Default::default()
    };
    Ok(site.endpoint.kv().update(request).await?.into_inner().results)
}

/// Takes one item from the stock if any is left, and notes the buyer. etcd gets one conditional
/// write, without the read that it would need first.
pub(super) async fn conditional_update(site: &Site) -> Result<Duration> {
    use v1::field_operation::Action::{Increment, Set};
    if site.endpoint.is_etcd() {
        return compare_and_set(site).await;
    }
    let key = KeySet::new(1).key(0);
    update(site, &key, vec![("stock".into(), Increment(5))], None).await?;
    let expect = Some(v1::field_condition::Expect::AtLeast(1));
    let in_stock =
        v1::condition::Expect::OnField(v1::FieldCondition { field: "stock".into(), expect });
    let condition = Some(v1::Condition { expect: Some(in_stock) });
    let actions = vec![("stock".into(), Increment(-1)), ("buyer".into(), Set("ada".into()))];
    let (elapsed, results) = timed(update(site, &key, actions, condition)).await?;
    ensure!(results.first().is_some_and(|stock| stock.count == 4), "the stock is {results:?}");
    Ok(elapsed)
}

/// Creates records that have one field.
pub(super) async fn update_new_records(site: &Site, callers: usize) -> Result<Duration> {
    let keys = KeySet::new(request_count(callers));
    let updates = concurrently(callers, 0..keys.len, async |index| {
        let set = v1::field_operation::Action::Set(keys.value(index).into());
        let results = update(site, &keys.key(index), vec![("field".into(), set)], None).await?;
        ensure!(matches!(results[..], [result] if !result.existed), "the results are {results:?}");
        Ok(())
    });
    Ok(timed(updates).await?.0)
}

pub(super) async fn update_field(site: &Site) -> Result<Duration> {
    let index = site.keys.random_index();
    let set = v1::field_operation::Action::Set(site.keys.value(index).into());
    let actions = vec![(site.keys.key(index), set)];
    let (elapsed, results) = timed(update(site, COLLECTION, actions, None)).await?;
    ensure!(matches!(results[..], [result] if result.existed), "the results are {results:?}");
    Ok(elapsed)
}

pub(super) async fn read_field(site: &Site) -> Result<Duration> {
    let index = site.keys.random_index();
    let request = v1::GetRequest {
        key: COLLECTION.to_owned(),
        keyspace: site.endpoint.keyspace.clone(),
        field_names: vec![site.keys.key(index)],
        ..Default::default()
    };
    let (elapsed, response) = timed(site.endpoint.kv().get(request)).await?;
    let fields: Vec<_> = response.into_inner().fields.into_values().map(|it| it.kind).collect();
    let expected = v1::field::Kind::Value(site.keys.value(index).into());
    ensure!(fields == [Some(expected)], "got {} fields, or a wrong value", fields.len());
    Ok(elapsed)
}

/// Adds keys to a new lease, one after the other.
pub(super) async fn lease_keys(site: &Site) -> Result<Duration> {
    let keys = KeySet::with_hash_tag(site.size);
    let entries = keys.entries(0..keys.len).into_iter();
    let endpoint = &site.endpoint;
    if endpoint.is_etcd() {
        let lease = endpoint.etcd().grant_lease(LEASE_TTL).await?;
        let put =
            async |(key, value)| Ok(endpoint.etcd().put_with_lease(key, value, lease).await?);
        let (elapsed, ()) = timed(concurrently(1, entries, put)).await?;
        endpoint.verify_count(&keys.prefix, keys.len).await?;
        endpoint.etcd().revoke_lease(lease).await?;
        return Ok(elapsed);
    }
    let name = format!("lease{}", keys.prefix);
    let lease = endpoint.rust_client().await?.lease(name, LEASE_TTL).await?;
    let put = async |(key, value): Entry| Ok(lease.put(key, value).await.map(drop)?);
    let (elapsed, ()) = timed(concurrently(1, entries, put)).await?;
    endpoint.verify_count(&keys.prefix, keys.len).await?;
    ensure!(lease.revoke().await?, "the lease was lost");
    Ok(elapsed)
}

pub(super) async fn delete_many(site: &Site) -> Result<Duration> {
    let keys = KeySet::new(site.size);
    site.endpoint.load(&keys).await?;
    let elapsed = if site.endpoint.is_etcd() {
        let deletes = keys.keys().into_iter().map(RequestOp::delete).collect();
        timed(site.endpoint.etcd().txn(None, deletes)).await?.0
    } else {
        timed(site.endpoint.rust_client().await?.delete_many(keys.keys()).send()).await?.0
    };
    site.endpoint.verify_count(&keys.prefix, 0).await?;
    Ok(elapsed)
}
