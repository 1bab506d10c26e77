use std::cell::{Cell, RefCell};

use bytes::Bytes;

use super::*;

fn reply_with_value(value: Option<Bytes>) -> Reply {
    Reply { value, ..Reply::default() }
}

/// Returns `count` distinct keys.
fn distinct_keys(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

#[tokio::test(start_paused = true)]
async fn batch_outputs_are_in_item_order() {
    let items: Vec<u64> = (0..200).collect();
    let start = |item: u64| async move {
        // Later items finish first.
        tokio::time::sleep(Duration::from_millis(1000 - item)).await;
        item
    };
    let timeout = Duration::from_secs(60);
    let timeout_outcome = |_| Outcome::Unknown;
    let outputs = run_batch(&distinct_keys(200), items, timeout, timeout_outcome, start).await;
    let expected: Vec<_> = (0..200).map(Ok).collect();
    assert_eq!(outputs, expected);
}

#[tokio::test(start_paused = true)]
async fn batch_concurrency_is_bounded() {
    let running = Cell::new(0usize);
    let peak = Cell::new(0usize);
    let start = |()| async {
        running.set(running.get() + 1);
        peak.set(peak.get().max(running.get()));
        tokio::time::sleep(Duration::from_millis(5)).await;
        running.set(running.get() - 1);
    };
    let timeout = Duration::from_secs(60);
    let timeout_outcome = |_| Outcome::Unknown;
    run_batch(&distinct_keys(500), vec![(); 500], timeout, timeout_outcome, start).await;
    assert_eq!(peak.get(), MAX_CONCURRENCY);
}

#[tokio::test(start_paused = true)]
async fn same_key_items_run_in_order_without_blocking_others() {
    let keys = ["a", "b", "a", "a", "c"].map(str::to_owned);
    let items = vec![("a1", 30), ("b", 10), ("a2", 5), ("a3", 50), ("c", 20)];
    let done = RefCell::new(Vec::new());
    let start = |(name, ms)| {
        let done = &done;
        async move {
            tokio::time::sleep(Duration::from_millis(ms)).await;
            done.borrow_mut().push(name);
        }
    };
    let timeout = Duration::from_secs(60);
    let timeout_outcome = |_| Outcome::Unknown;
    run_batch(&keys, items.clone(), timeout, timeout_outcome, start).await;
    assert_eq!(done.take(), ["b", "c", "a1", "a2", "a3"]);
    // Time out while "a2" is running and "a3" is still waiting for it.
    let timeout_outcome = |index| if index == 2 { Outcome::Failed } else { Outcome::Unknown };
    let outputs = run_batch(&keys, items, Duration::from_millis(33), timeout_outcome, start).await;
    let outcomes: Vec<&str> = outputs
        .iter()
        .map(|output| output.as_ref().map_or_else(|error| error.outcome.as_str(), |()| "done"))
        .collect();
    assert_eq!(outcomes, ["done", "done", "failed", "not-attempted", "done"]);
}

#[tokio::test(start_paused = true)]
async fn timeout_reports_outcome_per_item() {
    for (timeout_outcome, expected) in [(Outcome::Unknown, "unknown"), (Outcome::Failed, "failed")]
    {
        let items: Vec<usize> = (0..MAX_CONCURRENCY + 2).collect();
        let start = |item: usize| async move {
            let seconds = if item == 1 { 0 } else { 10 };
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            item
        };
        let keys = distinct_keys(items.len());
        let timeout = Duration::from_secs(1);
        let outputs = run_batch(&keys, items, timeout, |_| timeout_outcome, start).await;
        let outcome =
            |index: usize| outputs[index].as_ref().map_err(|error| error.outcome.as_str());
        assert_eq!(outcome(0), Err(expected));
        assert_eq!(outcome(1), Ok(&1));
        assert_eq!(outcome(MAX_CONCURRENCY), Err(expected), "starts when item 1 finishes");
        assert_eq!(outcome(MAX_CONCURRENCY + 1), Err("not-attempted"));
    }
}

#[tokio::test]
async fn empty_batch_completes_immediately() {
    let timeout = Duration::from_secs(1);
    let timeout_outcome = |_| Outcome::Unknown;
    let outputs = run_batch(&[], Vec::<()>::new(), timeout, timeout_outcome, |()| async {});
    assert!(outputs.await.is_empty());
}

#[test]
fn oversized_batch_error_names_limit_and_count() {
    let limits = Limits { max_batch_keys: 2, ..Limits::default() };
    assert_eq!(check_item_count("keys", 2, &limits), Ok(()));
    let error = check_item_count("keys", 3, &limits).expect_err("too many").to_string();
    assert_eq!(error, "keys: too many items: --max-batch-keys is 2, got 3; split the request");
}

#[test]
fn concurrent_replies_share_node_memory_budget() {
    let limits = Limits::default();
    let pending = ByteBudget::new(3 << 19);
    let read = || {
        to_batch_get_result("k".to_owned(), Ok(reply_with_value(Some(vec![b'x'; 1 << 20].into()))))
    };
    let [first, second] = [(); 2].map(|()| ReplyBudget::new(&limits, &pending));
    assert!(first.replace_with_error_if_over_budget(read()).found);
    let error =
        second.replace_with_error_if_over_budget(read()).error.expect("the budget is exhausted");
    assert!(
        error.code == "overloaded" && error.message.contains("--max-pending-bytes"),
        "{error:?}"
    );
    drop(first);
    assert!(second.replace_with_error_if_over_budget(read()).found);
}

#[test]
fn reply_at_size_limit_rejects_further_results() {
    let limits = Limits { max_value_bytes: 3 << 20, ..Limits::default() };
    let budget = ReplyBudget::new(&limits, &ByteBudget::new(limits.effective_max_pending_bytes()));
    let value = Bytes::from(vec![b'x'; 3 << 20]);
    let read = || to_batch_get_result("k".to_owned(), Ok(reply_with_value(Some(value.clone()))));
    assert!(budget.check_not_exhausted().is_ok());
    assert!(budget.replace_with_error_if_over_budget(read()).found);
    let rejected = budget.replace_with_error_if_over_budget(read());
    assert!(!rejected.found && rejected.data.is_none());
    let error = rejected.error.expect("the reply is full");
    assert_eq!((error.code.as_str(), error.outcome.as_str()), ("too_large", "not-attempted"));
    let names_limit =
        ["the batch size limit", "4194304"].iter().all(|part| error.message.contains(part));
    assert!(names_limit, "{error:?}");
    assert!(budget.check_not_exhausted().is_err());
}

#[test]
fn max_size_value_always_fits_in_reply() {
    for max_value_bytes in [1 << 10, 1 << 20, 64 << 20] {
        let limits = Limits { max_value_bytes, ..Limits::default() };
        let value = Bytes::from(vec![0xff; max_value_bytes]);
        let budget =
            ReplyBudget::new(&limits, &ByteBudget::new(limits.effective_max_pending_bytes()));
        assert!(
            budget
                .replace_with_error_if_over_budget(to_batch_get_result(
                    "k".to_owned(),
                    Ok(reply_with_value(Some(value)))
                ))
                .found
        );
        assert!(max_request_bytes(&limits) > max_value_bytes + limits.max_key_bytes);
    }
}

#[test]
fn results_distinguish_found_missing_and_failed() {
    let found =
        to_batch_get_result("k".to_owned(), Ok(reply_with_value(Some(Bytes::from_static(b"v")))));
    assert!(found.found && found.error.is_none() && found.receipt.is_some());
    let missing = to_batch_get_result("k".to_owned(), Ok(reply_with_value(None)));
    assert!(!missing.found && missing.error.is_none() && missing.receipt.is_some());
    let error = RequestError::quorum_unavailable(2, 1);
    let failed = to_batch_get_result("k".to_owned(), Err(error::to_batch_item_error(&error)));
    let proto = failed.error.expect("an error");
    assert_eq!(proto.code, "quorum_unavailable");
    assert_eq!(proto.outcome, "not-attempted");
    assert!(failed.receipt.is_none() && !failed.found);
    let written = to_batch_put_result("k".to_owned(), Ok(Reply::default()));
    assert!(written.receipt.is_some() && written.error.is_none());
}

#[tokio::test]
async fn immediately_ready_items_yield_to_other_tasks() {
    let done = Cell::new(0);
    let keys = distinct_keys(1000);
    let timeout = Duration::from_secs(60);
    let batch = run_batch(
        &keys,
        vec![(); 1000],
        timeout,
        |_| Outcome::Unknown,
        |()| async {
            done.set(done.get() + 1);
        },
    );
    let other = async { done.get() };
    let (_, done_before) = tokio::join!(batch, other);
    assert!(done_before < 1000, "{done_before}");
}
