use std::cell::{Cell, RefCell};
use std::time::Duration;

use coterie_core::shard::reply::TxnOpResult;

use super::*;
use crate::service::kv::chunks::PlannedChunk;

const GET: Operation = Operation::Get { one: false };
const LONG_TIMEOUT: Duration = Duration::from_secs(60);

fn item(key: &str, operation: Operation) -> BatchItem {
    BatchItem { key: Key::from(key), operation, rejection: None }
}

/// Returns `count` items with distinct keys.
fn distinct_items(count: usize, operation: &Operation) -> Vec<BatchItem> {
    (0..count).map(|number| item(&number.to_string(), operation.clone())).collect()
}

/// Runs `start(index)` for each item on its own, and returns the outputs as of the `timeout`.
async fn run_until_deadline<F: Future>(
    items: &[BatchItem],
    timeout: Duration,
    start: impl Fn(usize) -> F,
) -> Vec<Result<F::Output, BatchItemError>> {
    let schedule = Schedule::new(items.len(), Vec::new());
    let run = schedule.run(|index| items[index].key.clone(), start, |_| async {});
    let _timed_out = tokio::time::timeout(timeout, run).await;
    items.iter().zip(schedule.into_states()).map(|(item, state)| output_of(item, state)).collect()
}

fn chunk(positions: Vec<usize>, bytes: usize) -> PlannedChunk {
    PlannedChunk { operations: positions.len(), positions, bytes }
}

#[tokio::test(start_paused = true)]
async fn bytes_of_the_chunks_in_flight_are_bounded() {
    let chunks = (0..40).map(|number| chunk(vec![number], 32 << 10)).collect();
    let schedule = Schedule::new(40, chunks);
    let running = Cell::new(0_usize);
    let peak = Cell::new(0_usize);
    let start_chunk = |_| async {
        running.set(running.get() + 1);
        peak.set(peak.get().max(running.get()));
        tokio::time::sleep(Duration::from_millis(5)).await;
        running.set(running.get() - 1);
    };
    schedule.run(|index| Key::from(index.to_string()), |_| async {}, start_chunk).await;
    assert_eq!(peak.get(), 8);
    assert!(schedule.into_states().iter().all(|state| matches!(state, ItemState::Finished(()))));
}

#[tokio::test(start_paused = true)]
async fn items_that_a_chunk_does_not_serve_run_on_their_own() {
    let items = distinct_items(6, &Operation::Delete);
    let schedule = Schedule::new(items.len(), vec![chunk(vec![0, 2, 3], 1), chunk(vec![4, 5], 1)]);
    let start_chunk = |number: usize| {
        let schedule = &schedule;
        async move {
            schedule.finish(schedule.chunk(number)[1], "chunk");
            if number == 1 {
                std::future::pending::<()>().await;
            }
        }
    };
    let run = schedule.run(|index| items[index].key.clone(), |_| async { "alone" }, start_chunk);
    assert!(tokio::time::timeout(LONG_TIMEOUT, run).await.is_err());
    let outputs = items.iter().zip(schedule.into_states()).map(|(item, state)| {
        output_of(item, state).unwrap_or_else(|timed_out| timed_out.outcome().name())
    });
    assert_eq!(Vec::from_iter(outputs), ["alone", "alone", "chunk", "alone", "unknown", "chunk"]);
}

#[tokio::test(start_paused = true)]
async fn batch_outputs_are_in_item_order() {
    let start = |index: usize| async move {
        // Later items finish first.
        tokio::time::sleep(Duration::from_millis(1000 - index as u64)).await;
        index
    };
    let outputs = run_until_deadline(&distinct_items(200, &GET), LONG_TIMEOUT, start).await;
    let expected: Vec<_> = (0..200).map(Ok).collect();
    assert_eq!(outputs, expected);
}

#[tokio::test(start_paused = true)]
async fn batch_concurrency_is_bounded() {
    let running = Cell::new(0usize);
    let peak = Cell::new(0usize);
    let start = |_| async {
        running.set(running.get() + 1);
        peak.set(peak.get().max(running.get()));
        tokio::time::sleep(Duration::from_millis(5)).await;
        running.set(running.get() - 1);
    };
    run_until_deadline(&distinct_items(500, &GET), LONG_TIMEOUT, start).await;
    assert_eq!(peak.get(), MAX_CONCURRENCY);
}

#[tokio::test(start_paused = true)]
async fn same_key_items_run_in_order_without_blocking_others() {
    let mut items = ["a", "b", "a", "a", "c"].map(|key| item(key, Operation::Delete));
    items[2].operation = GET;
    let work = [("a1", 30), ("b", 10), ("a2", 5), ("a3", 50), ("c", 20)];
    let done = RefCell::new(Vec::new());
    let start = |index: usize| {
        let (name, ms) = work[index];
        let done = &done;
        async move {
            tokio::time::sleep(Duration::from_millis(ms)).await;
            done.borrow_mut().push(name);
        }
    };
    run_until_deadline(&items, LONG_TIMEOUT, start).await;
    assert_eq!(done.take(), ["b", "c", "a1", "a2", "a3"]);
    // Time out while "a2" is running and "a3" is still waiting for it.
    let outputs = run_until_deadline(&items, Duration::from_millis(33), start).await;
    let outcomes: Vec<&str> = outputs
        .iter()
        .map(|output| output.as_ref().map_or_else(|error| error.outcome().name(), |()| "done"))
        .collect();
    assert_eq!(outcomes, ["done", "done", "failed", "not-attempted", "done"]);
}

#[tokio::test(start_paused = true)]
async fn timeout_reports_outcome_per_item() {
    for (operation, expected) in [(Operation::Delete, Outcome::Unknown), (GET, Outcome::Failed)] {
        let items = distinct_items(MAX_CONCURRENCY + 2, &operation);
        let start = |index: usize| async move {
            let seconds = if index == 1 { 0 } else { 10 };
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            index
        };
        let outputs = run_until_deadline(&items, Duration::from_secs(1), start).await;
        let outcome = |index: usize| outputs[index].as_ref().map_err(BatchItemError::outcome);
        assert_eq!(outcome(0), Err(expected));
        assert_eq!(outcome(1), Ok(&1));
        assert_eq!(outcome(MAX_CONCURRENCY), Err(expected), "starts when item 1 finishes");
        assert_eq!(outcome(MAX_CONCURRENCY + 1), Err(Outcome::NotAttempted));
    }
}

#[tokio::test]
async fn empty_batch_completes_immediately() {
    assert!(run_until_deadline(&[], LONG_TIMEOUT, |_| async {}).await.is_empty());
}

#[tokio::test]
async fn immediately_ready_items_yield_to_other_tasks() {
    let done = Cell::new(0);
    let items = distinct_items(1000, &GET);
    let batch = run_until_deadline(&items, LONG_TIMEOUT, |_| async { done.set(done.get() + 1) });
    let other = async { done.get() };
    let (_, done_before) = tokio::join!(batch, other);
    assert!(done_before < 1000, "{done_before}");
}

/// An encoder whose results are only their size or their error. With `IS_HEX`, it doubles the size
/// of each value, and the size limit applies to the values alone.
struct SizeEncoder<const IS_HEX: bool>;

type BinaryEncoder = SizeEncoder<false>;
type HexEncoder = SizeEncoder<true>;

impl<const IS_HEX: bool> BatchEncoder for SizeEncoder<IS_HEX> {
    type Encoded = Result<usize, RequestError>;

    const SIZE_LIMIT_SCOPE: SizeLimitScope =
        if IS_HEX { SizeLimitScope::Values } else { SizeLimitScope::EncodedResults };

    fn encode_reply(
        _keyspace: Option<&str>,
        key: &Key,
        _: &Operation,
        reply: Reply,
    ) -> Self::Encoded {
        Ok(key.as_bytes().len() + returned_value_bytes(&reply) * if IS_HEX { 2 } else { 1 })
    }

    fn encode_error(_: &Key, error: &BatchItemError) -> Self::Encoded {
        let BatchItemError::Request(error) = error else { panic!("{error:?}") };
        Err(error.clone())
    }

    fn encoded_len(result: &Self::Encoded) -> usize {
        result.as_ref().map_or(100, |bytes| *bytes)
    }
}

/// Charges a read of a value of `bytes` bytes to `budget`.
fn read<E: BatchEncoder>(budget: &ResponseBudget, bytes: usize) -> E::Encoded {
    let reply = Reply { value: Some(vec![0xff; bytes].into()), ..Reply::default() };
    budget.encode_result::<E>(None, &item("k", GET), Ok(reply))
}

fn budget_for_max_value_size(max_value_bytes: usize) -> ResponseBudget {
    let limits = Limits { max_value_bytes, ..Limits::default() };
    ResponseBudget::new(&limits, &ByteBudget::new(limits.effective_max_pending_bytes()))
}

#[test]
fn concurrent_responses_share_node_memory_budget() {
    let pending = ByteBudget::new(3 << 19);
    let [first, second] = [(); 2].map(|()| ResponseBudget::new(&Limits::default(), &pending));
    assert!(read::<BinaryEncoder>(&first, 1 << 20).is_ok());
    let overloaded = RequestError::Overloaded { limit: "--max-pending-bytes", max: 3 << 19 };
    assert_eq!(read::<BinaryEncoder>(&second, 1 << 20), Err(overloaded));
    drop(first);
    assert!(read::<BinaryEncoder>(&second, 1 << 20).is_ok());
}

#[test]
fn response_at_size_limit_rejects_further_reads() {
    let budget = budget_for_max_value_size(3 << 20);
    assert!(budget.check_not_exhausted().is_ok());
    assert!(read::<BinaryEncoder>(&budget, 3 << 20).is_ok());
    let error = read::<BinaryEncoder>(&budget, 3 << 20).expect_err("the response is full");
    let names_limit =
        matches!(error, RequestError::TooLarge { limit: "the batch size limit", max: 4194304, .. });
    assert!(names_limit, "{error:?}");
    assert_eq!(error.outcome(), Outcome::NotAttempted);
    assert!(budget.check_not_exhausted().is_err());
}

#[test]
fn max_size_value_always_fits_in_response() {
    for bytes in [1 << 10, 1 << 20, 64 << 20] {
        assert!(read::<BinaryEncoder>(&budget_for_max_value_size(bytes), bytes).is_ok());
    }
}

#[test]
fn expanded_value_is_charged_to_node_memory_but_not_to_size_limit() {
    let pending = ByteBudget::new(64 << 20);
    let budget = ResponseBudget::new(&Limits::default(), &pending);
    let encoded_bytes = read::<HexEncoder>(&budget, 3 << 20).expect("the value fits");
    assert!(encoded_bytes > MAX_BATCH_BYTES);
    assert_eq!(pending.used_bytes(), encoded_bytes);
    assert!(read::<HexEncoder>(&budget, 3 << 20).is_err());
}

#[test]
fn applied_write_returns_its_value_beyond_both_limits() {
    let budget = ResponseBudget::new(&Limits::default(), &ByteBudget::new(1 << 20));
    let get_and_set = Operation::Transact(vec![(Key::from("k"), Action::GetAndSet(Bytes::new()))]);
    let result = TxnOpResult { previous: Some(vec![0; 5 << 20].into()), ..TxnOpResult::default() };
    let reply = Reply { results: vec![result], ..Reply::default() };
    assert!(budget.encode_result::<HexEncoder>(None, &item("k", get_and_set), Ok(reply)).is_ok());
    assert!(budget.check_not_exhausted().is_err());
}
