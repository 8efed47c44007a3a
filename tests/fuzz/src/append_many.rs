//! Checks the entries of a multiplexed append, for the targets `grpc` and `json`.

use api::append_many::{ENTRIES_MAX, Entry, EntryOperation, json};

use crate::round_trip::check_input;

/// Decodes the records of each entry. An error must become one line of valid JSON with the entry's ID.
pub(crate) fn check_entries(entries: Vec<Entry>) {
    assert!(entries.len() <= ENTRIES_MAX);
    for Entry { id, request } in entries {
        let decoded = request.and_then(|request| {
            let EntryOperation::Append(append) = request.operation else { return Ok(()) };
            let input = append.decode(request.destination.clone())?;
            assert!(request.destination.continues(&input.destination), "both stages find the same stream");
            check_input(&input.batch, &input.conditions);
            Ok(())
        });
        if let Err(error) = decoded {
            assert!(matches!(error.status(), 400 | 422), "invalid input is a client error: {error:?}");
            let mut line = Vec::new();
            json::put_result(&mut line, id, Err(error.into()));
            assert_eq!(line.iter().position(|byte| *byte == b'\n'), Some(line.len() - 1));
            assert_eq!(serde_json::from_slice::<serde_json::Value>(&line).expect("valid JSON")["id"], id);
        }
    }
}
