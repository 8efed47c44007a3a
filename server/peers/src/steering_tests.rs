//! Tests of connection steering between two workers.

use super::*;

const SECOND: WorkerId = WorkerId { index: 1, workers_count: 2 };

/// Two workers, and a connection that arrives at the first from a port that selects the second.
struct Fixture {
    first: SteeredListener,
    second: SteeredListener,
    client: TcpStream,
}

async fn fixture() -> Fixture {
    let mut listeners = Vec::new();
    for steering in Steering::for_workers(2) {
        listeners.push(SteeredListener::new(TcpListener::bind("127.0.0.1:0").await.unwrap(), steering));
    }
    let second = listeners.remove(1);
    let first = listeners.remove(0);
    let client = connect(first.listener.local_addr().unwrap(), Some(SECOND)).await.unwrap();
    Fixture { first, second, client }
}

fn load(count: usize) -> impl Fn() -> ConnectionLoad {
    move || ConnectionLoad { count, count_max: 1000 }
}

/// Returns the number of the worker that gets the connection.
async fn serving_worker(first_count: usize, second_count: usize) -> u16 {
    let Fixture { mut first, mut second, client } = fixture().await;
    let (index, accepted) = tokio::select! {
        biased;
        accepted = second.accept(load(second_count)) => (1, accepted),
        accepted = first.accept(load(first_count)) => (0, accepted),
    };
    assert_eq!(accepted.unwrap().1, client.local_addr().unwrap());
    index
}

#[tokio::test]
async fn source_port_selects_the_worker() {
    assert_eq!(serving_worker(0, 0).await, 1);
    assert_eq!(serving_worker(400, 450).await, 1);
}

#[tokio::test]
async fn worker_with_many_more_connections_takes_none() {
    assert_eq!(serving_worker(0, IMBALANCE_CONNECTIONS).await, 0);
}

#[tokio::test]
async fn half_full_worker_neither_takes_nor_offers_connections() {
    assert_eq!(serving_worker(499, 500).await, 0);
    assert_eq!(serving_worker(500, 0).await, 0);
}

#[tokio::test]
async fn connection_that_was_offered_to_a_stuck_worker_is_served_once() {
    let Fixture { mut first, mut second, client: _client } = fixture().await;
    first.accept(load(0)).await.unwrap();
    assert!(second.steering.received.try_recv().unwrap().decide(load(0)()).unwrap().is_none());
}

#[tokio::test]
async fn shutdown_loses_no_offered_connection() {
    let Fixture { mut first, second, client: _client } = fixture().await;
    let accepted = first.listener.accept().await.unwrap();
    assert!(first.offer(accepted, load(0)()).unwrap().is_none());
    assert!(second.finish().await.1.is_empty());
    assert_eq!(first.finish().await.1.len(), 1);
}

#[test]
fn sequential_ports_select_all_workers_equally_and_even_ports_none() {
    for workers_count in [2, 3, 8, 64] {
        let mut counts = vec![0; usize::from(workers_count)];
        for port in (49_152..).take(20 * usize::from(workers_count)) {
            match selected_worker(port, workers_count) {
                Some(index) => counts[usize::from(index)] += 1,
                None => assert_eq!(port % 2, 0),
            }
        }
        assert!(counts.iter().all(|count| *count == 10), "{counts:?}");
    }
}
