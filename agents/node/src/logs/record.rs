//! Records of a log, and what a reader sees of them.

use super::LogOptions;
use crate::time::parse_nanos;

/// A record is at most the runtime's line limit and its time stamp; one that is longer is not a record.
const MAX_RECORD: usize = 1 << 20;

/// A record of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Record<'a> {
    time: &'a [u8],
    stream: &'a [u8],
    /// Whether the text goes on in the next record.
    partial: bool,
    text: &'a [u8],
}

fn record(line: &[u8]) -> Option<Record<'_>> {
    let mut parts = line.splitn(4, |b| *b == b' ');
    let (time, stream, tag) = (parts.next()?, parts.next()?, parts.next()?);
    Some(Record { time, stream, partial: tag.first() == Some(&b'P'), text: parts.next().unwrap_or_default() })
}

/// Turns records into what the reader sees.
#[derive(Debug, Default)]
pub(super) struct Printer {
    options: LogOptions,
    /// Bytes that do not make a whole record yet.
    rest: Vec<u8>,
    /// Whether the last record was partial: then the next one gets no time.
    inside: bool,
    sent: usize,
    /// Whether the limit has been reached.
    pub(super) done: bool,
}

impl Printer {
    pub(super) fn new(options: LogOptions) -> Self {
        Self { options, ..Self::default() }
    }

    /// Takes more bytes of the log; gives what the reader gets for them.
    pub(super) fn feed(&mut self, block: &[u8]) -> Vec<u8> {
        self.rest.extend_from_slice(block);
        let mut out = Vec::new();
        let mut from = 0;
        let rest = std::mem::take(&mut self.rest);
        while let Some(n) = rest[from..].iter().position(|b| *b == b'\n') {
            self.print(&rest[from..from + n], &mut out);
            from += n + 1;
        }
        self.rest = rest[from..].to_vec();
        if self.rest.len() > MAX_RECORD {
            self.rest.clear();
        }
        if let Some(limit) = self.options.limit {
            out.truncate(limit.saturating_sub(self.sent));
            self.sent += out.len();
            self.done = self.sent >= limit;
        }
        out
    }

    fn print(&mut self, line: &[u8], out: &mut Vec<u8>) {
        let Some(record) = record(line) else { return };
        let wanted = self.options.stream.as_ref().is_none_or(|s| s.as_bytes() == record.stream);
        let late = self
            .options
            .since_ns
            .is_none_or(|since| std::str::from_utf8(record.time).ok().and_then(parse_nanos).is_none_or(|t| t >= since));
        if !wanted || !late {
            return;
        }
        if self.options.timestamps && !self.inside {
            out.extend_from_slice(record.time);
            out.push(b' ');
        }
        out.extend_from_slice(record.text);
        if !record.partial {
            out.push(b'\n');
        }
        self.inside = record.partial;
    }
}

/// Where the last `lines` lines of a log begin.
pub(super) fn tail_offset(bytes: &[u8], lines: usize) -> usize {
    let mut seen = 0;
    let mut end = bytes.len();
    let mut start = bytes.len();
    while end > 0 {
        let begin = bytes[..end - 1].iter().rposition(|b| *b == b'\n').map_or(0, |n| n + 1);
        let whole = record(&bytes[begin..end]).is_none_or(|r| !r.partial);
        if whole {
            if seen == lines {
                return start;
            }
            seen += 1;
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

    fn show(query: &str) -> String {
        let options = LogOptions::parse(query, 0).unwrap();
        let from = options.tail.map_or(0, |n| tail_offset(LOG, n));
        String::from_utf8(Printer::new(options).feed(&LOG[from..])).unwrap()
    }

    #[test]
    fn options_choose() {
        let table = [
            ("", "one\ntwo\nthree\n\n"),
            ("tailLines=0", ""),
            ("tailLines=1", "\n"),
            ("tailLines=2", "three\n\n"),
            ("tailLines=99", "one\ntwo\nthree\n\n"),
            ("stream=stderr", "two\n"),
            ("limitBytes=5", "one\nt"),
            ("sinceTime=2026-01-01T00%3A00%3A03Z", "three\n\n"),
            ("tailLines=2&timestamps=true", "2026-01-01T00:00:03.000000000Z three\n2026-01-01T00:00:04.000000000Z \n"),
        ];
        for (query, text) in table {
            assert_eq!(show(query), text, "{query}");
        }
    }

    #[test]
    fn records_may_arrive_in_pieces() {
        let mut printer = Printer::default();
        let text: Vec<u8> = LOG.chunks(7).flat_map(|piece| printer.feed(piece)).collect();
        assert_eq!(text, b"one\ntwo\nthree\n\n");
    }
}
