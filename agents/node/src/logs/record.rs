//! Parses log records, in the CRI's or Docker's format, and formats them for the client.

use std::borrow::Cow;

use serde::Deserialize;

use super::LogOptions;
use crate::time::parse_nanos;

/// A valid record is no longer than the runtime's line limit plus a timestamp. Longer data is
/// discarded.
const MAX_RECORD_BYTES: usize = 1 << 20;

struct Record<'a> {
    time: Cow<'a, [u8]>,
    stream: Cow<'a, [u8]>,
    /// Whether the text continues in the next record.
    partial: bool,
    text: Cow<'a, [u8]>,
}

/// A line of Docker's `json-file` log driver, as cri-dockerd exposes it.
#[derive(Deserialize)]
struct DockerRecord {
    time: String,
    stream: String,
    #[serde(default)]
    log: String,
}

fn parse_docker_record(line: &[u8]) -> Option<Record<'static>> {
    let record: DockerRecord = serde_json::from_slice(line).ok()?;
    let mut text = record.log.into_bytes();
    Some(Record {
        time: record.time.into_bytes().into(),
        stream: record.stream.into_bytes().into(),
        partial: text.pop_if(|last| *last == b'\n').is_none(),
        text: text.into(),
    })
}

fn parse_record(line: &[u8]) -> Option<Record<'_>> {
    if line.starts_with(b"{") {
        return parse_docker_record(line);
    }
    let mut parts = line.splitn(4, |b| *b == b' ');
    let time = parts.next()?;
    let stream = parts
        .next()
        .filter(|s| matches!(*s, b"stdout" | b"stderr"))?;
    let tag = parts.next()?;
    Some(Record {
        time: time.into(),
        stream: stream.into(),
        partial: tag.first() == Some(&b'P'),
        text: parts.next().unwrap_or_default().into(),
    })
}

/// Writes an RFC 3339 time with nine decimal places. Runtimes omit trailing zeros, but clients sort
/// lines as text and cut the time off at a fixed column.
fn write_timestamp(time: &[u8], out: &mut Vec<u8>) {
    let (seconds, rest) = time.split_at(time.len().min("YYYY-MM-DDThh:mm:ss".len()));
    let rest = rest.strip_prefix(b".").unwrap_or(rest);
    let (fraction, zone) = rest.split_at(rest.iter().take_while(|b| b.is_ascii_digit()).count());
    out.extend_from_slice(seconds);
    out.push(b'.');
    out.extend(fraction.iter().chain(std::iter::repeat(&b'0')).take(9));
    out.extend_from_slice(zone);
}

/// Converts raw log data to the output that the client requested.
#[derive(Debug, Default)]
pub(super) struct LogFormatter {
    options: LogOptions,
    /// Bytes that do not form a complete record yet.
    pending: Vec<u8>,
    /// Whether the last record was partial, in which case the next one gets no timestamp.
    in_partial_line: bool,
    bytes_sent: usize,
    /// Whether `limitBytes` has been reached.
    pub(super) limit_reached: bool,
}

impl LogFormatter {
    pub(super) fn new(options: LogOptions) -> Self {
        Self {
            options,
            ..Self::default()
        }
    }

    /// Consumes more bytes of the log and returns the resulting output.
    pub(super) fn feed(&mut self, chunk: &[u8]) -> Vec<u8> {
        self.pending.extend_from_slice(chunk);
        let mut out = Vec::new();
        let mut offset = 0;
        let pending = std::mem::take(&mut self.pending);
        while let Some(n) = pending[offset..].iter().position(|b| *b == b'\n') {
            self.format_record(&pending[offset..offset + n], &mut out);
            offset += n + 1;
        }
        self.pending = pending[offset..].to_vec();
        if self.pending.len() > MAX_RECORD_BYTES {
            self.pending.clear();
        }
        if let Some(limit) = self.options.limit_bytes {
            out.truncate(limit.saturating_sub(self.bytes_sent));
            self.bytes_sent += out.len();
            self.limit_reached = self.bytes_sent >= limit;
        }
        out
    }

    fn format_record(&mut self, line: &[u8], out: &mut Vec<u8>) {
        let Some(record) = parse_record(line) else {
            return;
        };
        let matches_stream = self
            .options
            .stream
            .as_ref()
            .is_none_or(|s| s.as_bytes() == &*record.stream);
        let is_recent = self.options.since_ns.is_none_or(|since| {
            std::str::from_utf8(&record.time)
                .ok()
                .and_then(parse_nanos)
                .is_none_or(|t| t >= since)
        });
        if !matches_stream || !is_recent {
            return;
        }
        if self.options.timestamps && !self.in_partial_line {
            write_timestamp(&record.time, out);
            out.push(b' ');
        }
        out.extend_from_slice(&record.text);
        if !record.partial {
            out.push(b'\n');
        }
        self.in_partial_line = record.partial;
    }
}

/// Returns the offset at which the last `lines` lines of a log begin.
pub(super) fn tail_offset(bytes: &[u8], lines: usize) -> usize {
    let mut line_count = 0;
    // The runtime may still be writing the last record.
    let mut end = bytes.iter().rposition(|b| *b == b'\n').map_or(0, |n| n + 1);
    let mut start = end;
    while end > 0 {
        let begin = bytes[..end - 1]
            .iter()
            .rposition(|b| *b == b'\n')
            .map_or(0, |n| n + 1);
        let is_line_end = parse_record(&bytes[begin..end]).is_none_or(|r| !r.partial);
        if is_line_end {
            if line_count == lines {
                return start;
            }
            line_count += 1;
        }
        (start, end) = (begin, begin);
    }
    start
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &[u8] = b"2026-01-01T00:00:01.000000000Z stdout F one\n\
        2026-01-01T00:00:02.000000000Z stderr F two\n\
        2026-01-01T00:00:03.000000000Z stdout P thr\n\
        2026-01-01T00:00:03.000000001Z stdout F ee\n\
        2026-01-01T00:00:04.000000000Z stdout F \n";

    fn format_log(query: &str) -> String {
        let options = LogOptions::parse(query, 0).unwrap();
        let offset = options.tail_lines.map_or(0, |n| tail_offset(LOG, n));
        String::from_utf8(LogFormatter::new(options).feed(&LOG[offset..])).unwrap()
    }

    #[test]
    fn log_options_filter_and_format_records() {
        let table = [
            ("", "one\ntwo\nthree\n\n"),
            ("tailLines=0", ""),
            ("tailLines=1", "\n"),
            ("tailLines=2", "three\n\n"),
            ("tailLines=99", "one\ntwo\nthree\n\n"),
            ("stream=stderr", "two\n"),
            ("limitBytes=5", "one\nt"),
            ("sinceTime=2026-01-01T00%3A00%3A03Z", "three\n\n"),
            (
                "tailLines=2&timestamps=true",
                "2026-01-01T00:00:03.000000000Z three\n2026-01-01T00:00:04.000000000Z \n",
            ),
        ];
        for (query, text) in table {
            assert_eq!(format_log(query), text, "{query}");
        }
    }

    #[test]
    fn records_may_arrive_in_pieces() {
        let mut formatter = LogFormatter::default();
        let text: Vec<u8> = LOG
            .chunks(7)
            .flat_map(|piece| formatter.feed(piece))
            .collect();
        assert_eq!(text, b"one\ntwo\nthree\n\n");
    }

    #[test]
    fn timestamps_have_a_fixed_width() {
        let log = b"2026-01-01T00:00:01.25Z stdout F a\n2026-01-01T00:00:02-05:00 stdout F b\n";
        let options = LogOptions::parse("timestamps=true", 0).unwrap();
        assert_eq!(
            String::from_utf8(LogFormatter::new(options).feed(log)).unwrap(),
            "2026-01-01T00:00:01.250000000Z a\n2026-01-01T00:00:02.000000000-05:00 b\n"
        );
    }

    #[test]
    fn docker_json_records_are_read() {
        let log = br#"{"log":"a \u003c b\n","stream":"stdout","time":"2026-01-01T00:00:01Z"}
{"log":"c","stream":"stderr","time":"2026-01-01T00:00:02Z","attrs":{}}
{"log":"d\n","stream":"stderr","time":"2026-01-01T00:00:03Z"}
"#;
        assert_eq!(LogFormatter::default().feed(log), b"a < b\ncd\n");
        let options = LogOptions::parse("timestamps=true&stream=stderr", 0).unwrap();
        let tail = LogFormatter::new(options).feed(&log[tail_offset(log, 1)..]);
        assert_eq!(tail, b"2026-01-01T00:00:02.000000000Z cd\n");
    }

    #[test]
    fn damaged_and_unfinished_records_are_skipped() {
        let log = b"the rest of a torn line\n\
            2026-01-01T00:00:01Z stdout F a\n\
            2026-01-01T00:00:02Z stdout F unfini";
        assert_eq!(LogFormatter::default().feed(log), b"a\n");
        assert_eq!(
            LogFormatter::default().feed(&log[tail_offset(log, 1)..]),
            b"a\n"
        );
    }
}
