//! Tests of the housekeeper.

use model::ShardId;

use super::*;

struct Fixture {
    _dir: tempfile::TempDir,
    log: LogDir,
    inbox: Arc<Inbox>,
    housekeeper: Housekeeper,
    io_limit: IoLimit,
}

fn fixture(segment_bytes: u64) -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    let log = LogDir::new(dir.path(), ShardId(0));
    fs::create_dir_all(log.path()).unwrap();
    let inbox = Arc::new(Inbox::new(Vec::new()).unwrap());
    let io_limit = IoLimit::always_busy();
    let housekeeper =
        Housekeeper::start(log.clone(), segment_bytes, true, Arc::clone(&inbox), io_limit.clone()).unwrap();
    Fixture { _dir: dir, log, inbox, housekeeper, io_limit }
}

impl Fixture {
    /// Runs a job and returns its result. [`Completion::Ready`] is mapped to [`Event::SegmentReady`].
    fn outcome(&self, job: HousekeeperJob) -> Event {
        self.housekeeper.submit(job);
        let start = Instant::now();
        loop {
            match self.inbox.completions.pop() {
                Some(Completion::Event(event)) => return event,
                Some(Completion::SegmentReady(segment, SegmentFile { file, path })) => {
                    assert_eq!(file.metadata().unwrap().len(), fs::metadata(path).unwrap().len());
                    return Event::SegmentReady { segment };
                }
                Some(Completion::Fatal(reason)) => panic!("{reason}"),
                None => assert!(start.elapsed() < Duration::from_secs(30), "the job timed out"),
            }
            thread::sleep(Duration::from_millis(1));
        }
    }
}

fn state(fixture: &Fixture) -> HousekeeperState {
    HousekeeperState {
        records_end: Arc::default(),
        log: fixture.log.clone(),
        dir_file: File::open(fixture.log.path()).unwrap(),
        segment_bytes: 100,
        direct: true,
        inbox: Arc::clone(&fixture.inbox),
        written_end: Arc::default(),
        io_limit: fixture.io_limit.clone(),
        job_queue: bounded(1).1,
        checkpoint: None,
        erasure: None,
        operation: None,
    }
}

fn prepare(segment: u64, recycled: Option<u64>, fill: u8) -> HousekeeperJob {
    let header = Bytes::from(vec![fill; 4096]);
    HousekeeperJob::Prepare {
        segment: SegmentNo(segment),
        recycled: recycled.map(SegmentNo),
        zeros_from: u64::MAX,
        header,
    }
}

#[test]
fn a_new_segment_is_zero_filled_after_its_header() {
    let fixture = fixture(3 << 20);
    let event = fixture.outcome(prepare(1, None, 7));
    assert!(matches!(event, Event::SegmentReady { segment: SegmentNo(1) }), "{event:?}");
    let bytes = fs::read(fixture.log.segment(SegmentNo(1))).unwrap();
    assert_eq!(bytes.len(), 3 << 20);
    assert!(bytes[..4096].iter().all(|b| *b == 7) && bytes[4096..].iter().all(|b| *b == 0));
}

#[test]
fn a_recycled_segment_keeps_its_bytes_under_the_new_header() {
    let fixture = fixture(1 << 20);
    fixture.outcome(prepare(1, None, 7));
    let event = fixture.outcome(prepare(9, Some(1), 8));
    assert!(matches!(event, Event::SegmentReady { segment: SegmentNo(9) }), "{event:?}");
    assert!(!fixture.log.segment(SegmentNo(1)).exists());
    assert_eq!(fs::read(fixture.log.segment(SegmentNo(9))).unwrap()[..4096], [8; 4096]);
}

#[test]
fn a_truncated_segment_has_its_size_again_when_it_is_recycled() {
    let fixture = fixture(1 << 20);
    fs::write(fixture.log.segment(SegmentNo(1)), [7; 100]).unwrap();
    fixture.outcome(prepare(9, Some(1), 8));
    assert_eq!(fs::metadata(fixture.log.segment(SegmentNo(9))).unwrap().len(), 1 << 20);
}

#[test]
fn a_recycled_segment_is_zero_filled_from_the_given_offset() {
    let fixture = fixture(1 << 20);
    fs::write(fixture.log.segment(SegmentNo(1)), vec![7; 1 << 20]).unwrap();
    let header = Bytes::from(vec![8; 4096]);
    let recycled = Some(SegmentNo(1));
    fixture.outcome(HousekeeperJob::Prepare { segment: SegmentNo(9), recycled, zeros_from: 8192, header });
    let expected = [vec![8; 4096], vec![7; 4096], vec![0; (1 << 20) - 8192]].concat();
    assert!(fs::read(fixture.log.segment(SegmentNo(9))).unwrap() == expected);
}

#[test]
fn an_erased_segment_is_zero_filled_before_it_is_deleted() {
    let fixture = fixture(1 << 20);
    let path = fixture.log.segment(SegmentNo(1));
    fs::write(&path, vec![7; 1 << 20]).unwrap();
    let link = path.with_extension("link");
    fs::hard_link(&path, &link).unwrap();
    let event = fixture.outcome(HousekeeperJob::Erase(SegmentNo(1)));
    assert!(matches!(event, Event::SegmentRemoved(Ok(()))), "{event:?}");
    assert!(!path.exists());
    assert!(fs::read(link).unwrap() == [vec![7; 4096], vec![0; (1 << 20) - 4096]].concat());
}

#[test]
fn a_removal_can_be_repeated() {
    let fixture = fixture(1 << 20);
    fixture.outcome(prepare(1, None, 7));
    for _ in 0..2 {
        let event = fixture.outcome(HousekeeperJob::Remove(SegmentNo(1)));
        assert!(matches!(event, Event::SegmentRemoved(Ok(()))), "{event:?}");
        assert!(!fixture.log.segment(SegmentNo(1)).exists());
    }
}

#[test]
fn a_preparation_failure_names_the_segment_file() {
    let fixture = fixture(1 << 20);
    let event = fixture.outcome(prepare(9, Some(1), 8));
    let Event::SegmentFailed { reason, .. } = event else { panic!("{event:?}") };
    assert!(reason.contains("0000000000000009.seg"), "{reason}");
}

#[test]
fn interrupted_recycling_is_resumed() {
    let fixture = fixture(1 << 20);
    fixture.outcome(prepare(1, None, 7));
    fs::rename(fixture.log.segment(SegmentNo(1)), fixture.log.segment_tmp(SegmentNo(9))).unwrap();
    let event = fixture.outcome(prepare(9, Some(1), 8));
    assert!(matches!(event, Event::SegmentReady { segment: SegmentNo(9) }), "{event:?}");
    assert_eq!(fs::read(fixture.log.segment(SegmentNo(9))).unwrap()[..4096], [8; 4096]);
}

#[test]
fn a_failure_keeps_the_recycled_file_unless_it_is_broken() {
    for (failure, is_left) in
        [(PrepareFailure::Transient, true), (PrepareFailure::NoSpace, true), (PrepareFailure::Broken, false)]
    {
        let fixture = fixture(1 << 20);
        let state = state(&fixture);
        for half_way in [fixture.log.segment(SegmentNo(1)), fixture.log.segment_tmp(SegmentNo(9))] {
            fs::write(&half_way, b"a recycled file").unwrap();
            state.clean_up(SegmentNo(9), Some(SegmentNo(1)), failure);
            assert_eq!(half_way.exists(), is_left, "{failure:?}");
            let _ = fs::remove_file(half_way);
        }
        fs::write(fixture.log.segment_tmp(SegmentNo(9)), b"a new file").unwrap();
        state.clean_up(SegmentNo(9), None, failure);
        assert!(!fixture.log.segment_tmp(SegmentNo(9)).exists(), "the space of a new file is released");
    }
}

#[test]
fn a_checkpoint_replaces_the_one_before_only_when_committed() {
    let fixture = fixture(1 << 20);
    let part = |part| fixture.outcome(HousekeeperJob::Checkpoint(part));
    for text in ["first", "second"] {
        assert!(matches!(part(CheckpointPart::Begin), Event::CheckpointWritten));
        assert!(matches!(part(CheckpointPart::Bytes(text.into())), Event::CheckpointWritten));
        assert!(text == "first" || fs::read(fixture.log.checkpoint(CheckpointCopy::First)).unwrap() == b"first");
        assert!(matches!(part(CheckpointPart::Commit), Event::CheckpointWritten));
        for copy in CheckpointCopy::ALL {
            assert_eq!(fs::read(fixture.log.checkpoint(copy)).unwrap(), text.as_bytes());
        }
    }
    assert!(matches!(part(CheckpointPart::Commit), Event::CheckpointFailed { .. }));
}

#[test]
fn a_full_disk_leaves_one_checkpoint_copy_and_removes_the_older_one() {
    let fixture = fixture(1 << 20);
    let [first, second] = CheckpointCopy::ALL.map(|copy| fixture.log.checkpoint(copy));
    fs::write(&second, b"older").unwrap();
    let mut copies = CheckpointFiles::begin(&fixture.log).unwrap();
    copies.write(&fixture.log, b"one ", &fixture.io_limit).unwrap();
    copies.second = Some(fs::OpenOptions::new().write(true).open("/dev/full").unwrap());
    copies.write(&fixture.log, b"two", &fixture.io_limit).unwrap();
    assert!(copies.second.is_none() && !fixture.log.checkpoint_tmp(CheckpointCopy::Second).exists());
    copies.commit(&fixture.log).unwrap();
    assert_eq!(fs::read(&first).unwrap(), b"one two");
    assert!(!second.exists());
    fixture.log.repair_checkpoint(CheckpointCopy::First).unwrap();
    assert_eq!(fs::read(&second).unwrap(), b"one two");
}

#[test]
fn a_checkpoint_does_not_wait_for_segment_preparation() {
    let fixture = fixture(64 << 20);
    fixture.housekeeper.set_written_end(Lsn(1));
    fixture.housekeeper.submit(prepare(100, None, 7));
    for part in [CheckpointPart::Begin, CheckpointPart::Bytes("state".into()), CheckpointPart::Commit] {
        let event = fixture.outcome(HousekeeperJob::Checkpoint(part));
        assert!(matches!(event, Event::CheckpointWritten), "{event:?}");
    }
    assert!(!fixture.log.segment(SegmentNo(100)).exists() && fixture.log.checkpoint(CheckpointCopy::First).exists());
}

#[test]
fn zero_fill_mode_depends_on_the_log_writers_position() {
    let fixture = fixture(1 << 20);
    let state = state(&fixture);
    let cases = [
        (0, 1, ZeroFillMode::FullSpeed),
        (110, 3, ZeroFillMode::Throttled),
        (274, 3, ZeroFillMode::Throttled),
        (275, 3, ZeroFillMode::Skip),
        (110, 2, ZeroFillMode::Throttled),
    ];
    for (written_end, segment, mode) in cases {
        state.written_end.store(written_end, Ordering::Relaxed);
        assert_eq!(state.zero_fill_mode(SegmentNo(segment)), mode, "{written_end} {segment}");
    }
    let on_idle_drive = HousekeeperState { io_limit: IoLimit::default(), ..state };
    assert_eq!(on_idle_drive.zero_fill_mode(SegmentNo(2)), ZeroFillMode::FullSpeed);
}

#[test]
fn a_pause_ends_when_the_log_writer_approaches() {
    let fixture = fixture(1 << 20);
    let (_jobs, job_queue) = bounded(1);
    let mut state = HousekeeperState { job_queue, ..state(&fixture) };
    state.written_end.store(110, Ordering::Relaxed);
    let written_end = Arc::clone(&state.written_end);
    let writer = thread::spawn(move || {
        thread::sleep(2 * POLL_INTERVAL);
        written_end.store(275, Ordering::Relaxed);
    });
    // The uncapped pause after a write that took four seconds.
    let start = Instant::now();
    state.yield_device(SegmentNo(3), Duration::from_secs(60));
    assert!(start.elapsed() < Duration::from_secs(30), "{:?}", start.elapsed());
    writer.join().unwrap();
}
