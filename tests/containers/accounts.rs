//! The accounts, transfers and audits of the bank workload.
//!
//! The soak test includes this file, because `coterie-test-support` cannot depend on the client.

use coterie_client::{ClientError, Keyspace, Transaction};
use coterie_test_support::rng::SimRng;

const ACCOUNTS: usize = 16;
/// Low enough that some transfers are rejected for lack of money.
const OPENING_BALANCE: i64 = 50;
const MAX_AMOUNT: u64 = 40;
pub(crate) const OPENING_TOTAL: i64 = OPENING_BALANCE * ACCOUNTS as i64;
pub(crate) const TELLERS: usize = 4;

fn account_key(account: usize) -> String {
    format!("account-{account}")
}

fn counter_key(teller: usize) -> String {
    format!("transfers-{teller}")
}

pub(crate) async fn open_accounts(bank: &Keyspace) -> Result<(), ClientError> {
    let mut transaction = bank.transact();
    for account in 0..ACCOUNTS {
        transaction = transaction.put(account_key(account), OPENING_BALANCE.to_string());
    }
    transaction.await.map(drop)
}

/// Builds a transfer between two random accounts, which also increments the counter of `teller`.
pub(crate) fn random_transfer(bank: &Keyspace, teller: usize, rng: &mut SimRng) -> Transaction {
    let from = rng.random_index(ACCOUNTS);
    let to = (from + 1 + rng.random_index(ACCOUNTS - 1)) % ACCOUNTS;
    let amount = rng.between(1, MAX_AMOUNT).cast_signed();
    bank.transact()
        .increment(account_key(to), amount)
        .bounded_increment(account_key(from), -amount, 0, None)
        .increment(counter_key(teller), 1)
}

/// The state of the bank at one point in time.
pub(crate) struct Statement {
    balances: Vec<i64>,
    /// The number of transfers that have been applied.
    pub(crate) transfers: u64,
}

impl Statement {
    /// Reads all keys in one transaction.
    pub(crate) async fn read(bank: &Keyspace) -> Result<Statement, ClientError> {
        let keys = (0..ACCOUNTS).map(account_key).chain((0..TELLERS).map(counter_key));
        let read = keys.fold(bank.transact(), |transaction, key| transaction.read(key)).await?;
        let parse = |value: &[u8]| String::from_utf8_lossy(value).parse().expect("an integer");
        let numbers: Vec<i64> =
            read.results.iter().map(|result| result.previous.as_deref().map_or(0, parse)).collect();
        let (balances, counters) = numbers.split_at(ACCOUNTS);
        let transfers = counters.iter().sum::<i64>().cast_unsigned();
        Ok(Statement { balances: balances.to_vec(), transfers })
    }

    pub(crate) fn total(&self) -> i64 {
        self.balances.iter().sum()
    }

    /// Checks that the balances add up to `total`, and that no account is overdrawn.
    pub(crate) fn check(&self, total: i64) -> Result<(), String> {
        if self.total() == total && self.balances.iter().all(|balance| *balance >= 0) {
            return Ok(());
        }
        Err(format!("expected a total of {total} and no overdraft, but found {:?}", self.balances))
    }
}
