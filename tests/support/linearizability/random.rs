//! Generators of random register histories: linearizable ones, mutations of those, and arbitrary
//! ones.

use std::env;

use bytes::Bytes;

use crate::linearizability::history::{Call, CasOutcome, Operation, Value};
use crate::rng::SimRng;

/// Environment variable that overrides the seed.
const SEED_VARIABLE: &str = "COTERIE_LINEARIZABILITY_SEED";

/// The default seed.
const DEFAULT_SEED: u64 = 20_240_607;

/// Returns the seed and prints it, so that it appears in the output of a failed test.
pub fn choose_and_print_seed() -> u64 {
    let given = env::var(SEED_VARIABLE).ok();
    let seed = given.map_or(DEFAULT_SEED, |seed| seed.parse().expect("the seed is a number"));
    println!("replay with {SEED_VARIABLE}={seed}");
    seed
}

/// Parameters of a generated history.
#[derive(Clone, Copy)]
pub struct HistoryParams {
    /// The most operations in a history.
    pub max_operations: u64,
    /// The latest time at which a generated operation starts. Small values produce many equal
    /// timestamps and overlapping operations.
    pub max_time: u64,
    /// The probability, in thousandths, that an operation has an unknown outcome.
    pub unknown_per_mille: u64,
    /// Whether the history has only reads and writes, with a unique value per write.
    pub plain: bool,
}

/// Generates a history of one key with a randomly chosen generator.
pub fn random_history(rng: &mut SimRng, params: HistoryParams) -> Vec<Operation<Call>> {
    match rng.between(0, 3) {
        0 => linearizable_history(rng, params),
        1 | 2 => mutated_history(rng, params),
        _ => arbitrary_history(rng, params),
    }
}

/// Generates a linearizable history by applying each operation to a register at one instant within
/// its interval.
pub fn linearizable_history(rng: &mut SimRng, params: HistoryParams) -> Vec<Operation<Call>> {
    let count = rng.between(2, params.max_operations);
    let mut moments: Vec<u64> = (0..count).map(|_| rng.between(0, params.max_time)).collect();
    moments.sort_unstable();
    let mut register = None;
    let mut operations = Vec::new();
    for (client, moment) in (0..).zip(moments) {
        let call = random_call(rng, client, params);
        let unknown = rng.chance(params.unknown_per_mille);
        // Half of the operations with an unknown outcome never take effect.
        let lost = unknown && rng.chance(500);
        let call = if lost { call } else { apply_call(call, &mut register, rng) };
        let invoked = moment.saturating_sub(rng.between(0, params.max_time / 4));
        let returned = (!unknown).then(|| moment + rng.between(0, params.max_time / 4));
        operations.push(Operation { client, key: String::new(), call, invoked, returned });
    }
    operations
}

/// Generates a linearizable history and mutates it. The result may still be linearizable.
fn mutated_history(rng: &mut SimRng, params: HistoryParams) -> Vec<Operation<Call>> {
    let mut operations = linearizable_history(rng, params);
    for _ in 0..rng.between(1, 5) {
        mutate_random_operation(rng, &mut operations, params);
    }
    operations
}

fn mutate_random_operation(
    rng: &mut SimRng,
    operations: &mut [Operation<Call>],
    params: HistoryParams,
) {
    let index = rng.random_index(operations.len());
    let other = rng.random_index(operations.len());
    match rng.between(0, 2) {
        0 => {
            let shift = rng.between(1, params.max_time / 2);
            operations[index].invoked += shift;
            operations[index].returned =
                operations[index].returned.map(|returned| returned + shift);
        }
        1 => operations[index].returned = Some(operations[index].invoked),
        _ => {
            operations[index].call =
                with_random_result(&operations[index].call, other as u64, rng, params)
        }
    }
}

/// Generates a history with random times and results.
fn arbitrary_history(rng: &mut SimRng, params: HistoryParams) -> Vec<Operation<Call>> {
    let count = rng.between(2, params.max_operations);
    let operation = |client| {
        let call = random_call(rng, client, params);
        let seen = rng.between(0, count);
        let call = with_random_result(&call, seen, rng, params);
        let invoked = rng.between(0, params.max_time);
        let returned = (!rng.chance(params.unknown_per_mille))
            .then(|| invoked + rng.between(0, params.max_time / 2));
        Operation { client, key: String::new(), call, invoked, returned }
    };
    (0..count).map(operation).collect()
}

/// Returns the value that client `number` writes. If `params.plain` is set, every client writes a
/// different value. Otherwise there are only two values, so that writes often collide.
fn value_for_client(number: u64, params: HistoryParams) -> Value {
    const VALUES: &[u8; 16] = b"abcdefghijklmnop";
    let number = if params.plain { number } else { number % 2 };
    let index = usize::try_from(number % 16).expect("a small number fits");
    Bytes::from_static(&VALUES[index..=index])
}

/// Generates a random call. Its result is a placeholder, which the caller replaces.
pub fn random_call(rng: &mut SimRng, client: u64, params: HistoryParams) -> Call {
    let own_value = value_for_client(client, params);
    let any =
        |rng: &mut SimRng| rng.chance(750).then(|| value_for_client(rng.between(0, 1), params));
    match rng.between(0, if params.plain { 3 } else { 7 }) {
        0 | 1 => Call::Read(None),
        2 | 3 => Call::Write(own_value),
        4 => Call::Delete,
        5 => Call::Append(own_value),
        _ => {
            let expect = any(rng);
            let new = any(rng);
            Call::CompareAndSet { expect, new, outcome: CasOutcome::Rejected }
        }
    }
}

/// Applies a call to `register` and returns it with its actual result.
pub fn apply_call(call: Call, register: &mut Option<Value>, rng: &mut SimRng) -> Call {
    match call {
        Call::Read(_) => return Call::Read(register.clone()),
        Call::CompareAndSet { expect, new, .. } => {
            let outcome = match &expect == register {
                true => CasOutcome::Succeeded,
                false if rng.chance(500) => CasOutcome::Rejected,
                false => CasOutcome::RejectedWith(register.clone()),
            };
            if outcome == CasOutcome::Succeeded {
                register.clone_from(&new);
            }
            return Call::CompareAndSet { expect, new, outcome };
        }
        Call::Write(ref value) => *register = Some(value.clone()),
        Call::Delete => *register = None,
        Call::Append(ref tail) => {
            let longer: Vec<u8> = register.iter().flatten().chain(tail).copied().collect();
            *register = Some(Bytes::from(longer));
        }
        Call::Update { ref change, .. } => *register = Some(change.apply(register.as_ref())),
    }
    call
}

/// Returns the call with a random result. If the result includes a value, it is the value that
/// client number `seen` writes.
fn with_random_result(call: &Call, seen: u64, rng: &mut SimRng, params: HistoryParams) -> Call {
    let any = |rng: &mut SimRng| rng.chance(800).then(|| value_for_client(seen, params));
    match call {
        Call::Read(_) => Call::Read(any(rng)),
        Call::CompareAndSet { expect, new, .. } => {
            let outcome = match rng.between(0, 2) {
                0 => CasOutcome::Succeeded,
                1 => CasOutcome::Rejected,
                _ => CasOutcome::RejectedWith(any(rng)),
            };
            Call::CompareAndSet { expect: expect.clone(), new: new.clone(), outcome }
        }
        other => other.clone(),
    }
}

/// Formats a history with one operation per line.
pub fn format_history<C: std::fmt::Display>(history: &[Operation<C>]) -> String {
    history.iter().map(|operation| format!("\n  {operation}")).collect()
}
