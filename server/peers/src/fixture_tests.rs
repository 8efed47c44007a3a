//! Compares this version with the recorded peer protocol of each release that it must share a cluster with.
//!
//! A failure means that a rolling upgrade would break. Do not change the recorded bytes: follow "Changing the peer
//! protocol" in docs/contributors/formats.md, which also describes the files in tests/fixtures.

mod calls;
mod messages;
mod values;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The directory of each recorded protocol, and the CRC-32C of its files without their labels and decoded forms.
const PROTOCOLS: [(&str, u32); 2] = [("protocol-13", 0x1508_072d), ("protocol-14", 0x9448_05e6)];
const BINARY_FILES: [&str; 3] = ["frames.txt", "control-ops.txt", "maps.txt"];
const ADVICE: &str = "see \"Changing the peer protocol\" in docs/contributors/formats.md";

/// One paragraph of a fixture file.
struct Fixture {
    /// The file and line.
    location: String,
    /// The enum variants in the message, separated by spaces.
    labels: String,
    /// The message as it is sent.
    message: String,
    /// The `Debug` form of a binary message, or the response to a call.
    result: String,
}

#[test]
fn the_recorded_bytes_are_unchanged() {
    for (protocol, expected) in PROTOCOLS {
        let mut recorded = String::new();
        for file in BINARY_FILES {
            recorded.extend(fixtures_of(protocol, file).into_iter().map(|fixture| fixture.message));
        }
        recorded.extend(fixtures_of(protocol, "calls.txt").into_iter().map(|call| call.message + &call.result));
        recorded += &read_fixture(protocol, "values.txt");
        recorded += &read_fixture(protocol, "received.txt");
        assert_eq!(crc32c::crc32c(recorded.as_bytes()), expected, "released nodes still send {protocol}; {ADVICE}");
    }
}

#[test]
fn every_variant_has_a_fixture() {
    let all: Vec<_> = BINARY_FILES.into_iter().chain(["calls.txt"]).flat_map(fixtures).collect();
    let recorded: BTreeSet<_> = all.iter().flat_map(|fixture| fixture.labels.split(' ')).collect();
    let mut missing = Vec::new();
    for line in read("tests/fixtures/enums.txt").lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<_> = line.split(' ').collect();
        let [file, name, local_variants @ ..] = &words[..] else { panic!("invalid line in enums.txt: {line}") };
        let source = read(Path::new("../..").join(file));
        let variants = variants_of(&source, name);
        assert!(!variants.is_empty(), "{file} has no enum {name}; update enums.txt");
        let sent = variants.into_iter().filter(|variant| !local_variants.contains(variant));
        missing.extend(sent.map(|variant| format!("{name}::{variant}")).filter(|it| !recorded.contains(it.as_str())));
    }
    assert!(missing.is_empty(), "released nodes cannot decode {missing:?}; {ADVICE}");
}

/// Returns the variants of an enum in formatted source code. A `match` would not do, because some enums are private.
fn variants_of<'a>(source: &'a str, name: &str) -> Vec<&'a str> {
    let indent_of = |line: &str| line.len() - line.trim_start().len();
    let first_word = |text: &'a str| text.trim_start().split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default();
    let mut lines = source.lines().filter(|line| !line.is_empty());
    let declares = |line: &&'a str| line.split_once("enum ").is_some_and(|(_, rest)| first_word(rest) == name);
    let Some(indent) = lines.find(declares).map(indent_of) else { return Vec::new() };
    lines
        .take_while(|line| indent_of(line) > indent)
        .filter(|line| indent_of(line) == indent + 4)
        .map(first_word)
        .filter(|word| word.starts_with(char::is_uppercase))
        .collect()
}

fn fixtures(file: &str) -> Vec<Fixture> {
    PROTOCOLS.into_iter().flat_map(|(protocol, _)| fixtures_of(protocol, file)).collect()
}

fn fixtures_of(protocol: &str, file: &str) -> Vec<Fixture> {
    let text = read_fixture(protocol, file);
    let lines: Vec<_> = text.lines().collect();
    let parse = |(index, paragraph): (usize, &[&str])| Fixture {
        location: format!("{protocol}/{file}:{}", 4 * index + 1),
        labels: paragraph[0].to_owned(),
        message: paragraph[1].to_owned(),
        result: paragraph[2].to_owned(),
    };
    lines.chunks(4).enumerate().map(parse).collect()
}

/// A later protocol has only the files to which it adds something. The checksum detects any other missing file.
fn read_fixture(protocol: &str, file: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(protocol).join(file);
    if path.exists() { read(path) } else { String::new() }
}

/// Reads a file whose path is relative to this crate.
fn read(path: impl AsRef<Path>) -> String {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()))
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}
