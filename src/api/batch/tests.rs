use std::cell::{Cell, RefCell};

use bytes::Bytes;

use super::*;

fn answer(value: Option<Bytes>) -> Reply {
    Reply { value, ..Reply::default() }
}

/// Keys that are all different.
fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

#[tokio::test(start_paused = true)]
async fn outputs_come_in_the_order_of_the_items() {
    let items: Vec<u64> = (0..200).collect();
    let start = |item: u64| async move {
        // Later items finish first.
        tokio::time::sleep(Duration::from_millis(1000 - item)).await;
        item
    };
    let time = Duration::from_secs(60);
    let when_cut_off = |_| Outcome::Unknown;
    let outputs = run(&keys(200), items, time, when_cut_off, start).await;
    let expected: Vec<_> = (0..200).map(Ok).collect();
    assert_eq!(outputs, expected);
}

#[tokio::test(start_paused = true)]
async fn no_more_than_the_bound_run_at_once() {
    let running = Cell::new(0usize);
    let most = Cell::new(0usize);
    let start = |()| async {
        running.set(running.get() + 1);
        most.set(most.get().max(running.get()));
        tokio::time::sleep(Duration::from_millis(5)).await;
        running.set(running.get() - 1);
    };
    let time = Duration::from_secs(60);
    let when_cut_off = |_| Outcome::Unknown;
    run(&keys(500), vec![(); 500], time, when_cut_off, start).await;
    assert_eq!(most.get(), CONCURRENCY_MAX);
}

#[tokio::test(start_paused = true)]
async fn items_of_one_key_follow_one_another_and_hold_up_no_other() {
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
    let time = Duration::from_secs(60);
    let when_cut_off = |_| Outcome::Unknown;
    run(&keys, items.clone(), time, when_cut_off, start).await;
    assert_eq!(done.take(), ["b", "c", "a1", "a2", "a3"]);
    let when_cut_off = |index| if index == 2 { Outcome::Failed } else { Outcome::Unknown };
    let outputs = run(&keys, items, Duration::from_millis(33), when_cut_off, start).await;
    let outcomes: Vec<&str> = outputs
        .iter()
        .map(|output| output.as_ref().map_or_else(|error| error.outcome.as_str(), |()| "done"))
        .collect();
    assert_eq!(outcomes, ["done", "done", "failed", "not-attempted", "done"]);
}

#[tokio::test(start_paused = true)]
async fn when_the_time_is_up_each_item_knows_how_far_it_came() {
    for (when_cut_off, told) in [(Outcome::Unknown, "unknown"), (Outcome::Failed, "failed")] {
        let items: Vec<usize> = (0..CONCURRENCY_MAX + 2).collect();
        let start = |item: usize| async move {
            let seconds = if item == 1 { 0 } else { 10 };
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            item
        };
        let keys = keys(items.len());
        let time = Duration::from_secs(1);
        let outputs = run(&keys, items, time, |_| when_cut_off, start).await;
        let outcome = |at: usize| outputs[at].as_ref().map_err(|error| error.outcome.as_str());
        assert_eq!(outcome(0), Err(told));
        assert_eq!(outcome(1), Ok(&1));
        assert_eq!(outcome(CONCURRENCY_MAX), Err(told), "started when item 1 was done");
        assert_eq!(outcome(CONCURRENCY_MAX + 1), Err("not-attempted"));
    }
}

#[tokio::test]
async fn an_empty_batch_is_done_at_once() {
    let time = Duration::from_secs(1);
    let when_cut_off = |_| Outcome::Unknown;
    let outputs = run(&[], Vec::<()>::new(), time, when_cut_off, |()| async {});
    assert!(outputs.await.is_empty());
}

#[test]
fn too_many_items_name_the_limit_and_the_count() {
    let limits = Limits { batch_keys_max: 2, ..Limits::default() };
    assert_eq!(admit("keys", 2, &limits), Ok(()));
    let error = admit("keys", 3, &limits).expect_err("too many").to_string();
    assert_eq!(error, "keys: batch_keys_max is 2; got 3; send fewer at once");
}

#[test]
fn replies_that_are_being_made_share_the_budget_for_unsent_answers() {
    let limits = Limits::default();
    let pending = ByteBudget::new(3 << 19);
    let read = || get_result("k".to_owned(), Ok(answer(Some(vec![b'x'; 1 << 20].into()))));
    let [first, second] = [(); 2].map(|()| ReplyBudget::new(&limits, &pending));
    assert!(first.admit(read()).found);
    let error = second.admit(read()).error.expect("no room");
    assert!(error.code == "overloaded" && error.message.contains("pending_bytes_max"), "{error:?}");
    drop(first);
    assert!(second.admit(read()).found);
}

#[test]
fn a_reply_is_full_when_its_bytes_are_spent() {
    let limits = Limits { value_bytes_max: 3 << 20, ..Limits::default() };
    let budget = ReplyBudget::new(&limits, &ByteBudget::new(limits.pending_bytes()));
    let value = Bytes::from(vec![b'x'; 3 << 20]);
    let read = || get_result("k".to_owned(), Ok(answer(Some(value.clone()))));
    assert!(budget.check().is_ok());
    assert!(budget.admit(read()).found);
    let refused = budget.admit(read());
    assert!(!refused.found && refused.data.is_none());
    let error = refused.error.expect("the reply is full");
    assert_eq!((error.code.as_str(), error.outcome.as_str()), ("too_large", "not-attempted"));
    assert!(error.message.starts_with("batch_bytes_max is 4194304 bytes; got "), "{error:?}");
    assert!(budget.check().is_err());
}

#[test]
fn one_value_always_fits_and_its_limit_is_named_when_exceeded() {
    for value_bytes_max in [1 << 10, 1 << 20, 64 << 20] {
        let limits = Limits { value_bytes_max, ..Limits::default() };
        let value = Bytes::from(vec![0xff; value_bytes_max]);
        let budget = ReplyBudget::new(&limits, &ByteBudget::new(limits.pending_bytes()));
        assert!(budget.admit(get_result("k".to_owned(), Ok(answer(Some(value))))).found);
        assert!(request_bytes_max(&limits) > value_bytes_max + limits.key_bytes_max);
    }
}

#[test]
fn results_tell_found_missing_and_failed_apart() {
    let found = get_result("k".to_owned(), Ok(answer(Some(Bytes::from_static(b"v")))));
    assert!(found.found && found.error.is_none() && found.receipt.is_some());
    let missing = get_result("k".to_owned(), Ok(answer(None)));
    assert!(!missing.found && missing.error.is_none() && missing.receipt.is_some());
    let error = RequestError::QuorumUnavailable { required: 2, reachable: 1 };
    let failed = get_result("k".to_owned(), Err(error::batch_error(&error)));
    let sent = failed.error.expect("an error");
    assert_eq!(sent.code, "quorum_unavailable");
    assert_eq!(sent.outcome, "not-attempted");
    assert!(failed.receipt.is_none() && !failed.found);
    let written = put_result("k".to_owned(), Ok(Reply::default()));
    assert!(written.receipt.is_some() && written.error.is_none());
}

#[tokio::test]
async fn items_that_wait_for_nothing_let_others_go_on() {
    let done = Cell::new(0);
    let keys = keys(1000);
    let time = Duration::from_secs(60);
    let batch = run(
        &keys,
        vec![(); 1000],
        time,
        |_| Outcome::Unknown,
        |()| async {
            done.set(done.get() + 1);
        },
    );
    let other = async { done.get() };
    let (_, done_before) = tokio::join!(batch, other);
    assert!(done_before < 1000, "{done_before}");
}
