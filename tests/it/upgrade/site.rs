//! Installed machines in their own namespaces, as the pages of the manual have them, and clients that
//! send requests all the time.

use kontiki_manual::Machines;
use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run::have;
use kontiki_tests::take_turn;
use kontiki_wait::blocking::until_ok;

use crate::chaos::can_run_containers;

/// The administrator's workstation.
pub(super) const ADMIN: &str = "workstation";

pub(super) struct Site {
    machines: Machines,
    /// The machines whose logs a failed test prints.
    installed: Vec<String>,
}

/// A request of `request_loop.py` or `open_loop.py`. The times are in seconds.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) start: f64,
    pub(super) duration: f64,
    pub(super) error: Option<String>,
}

impl Site {
    /// Returns `None` if this host cannot run the machines.
    pub(super) fn new() -> Option<Self> {
        if !can_run_containers() || !have("python3") || !have("openssl") {
            return None;
        }
        take_turn();
        Some(Self {
            machines: Machines::new(&kontiki_binary()).unwrap(),
            installed: Vec::new(),
        })
    }

    /// Returns the output, as an error if the command has failed.
    pub(super) fn try_run(&mut self, machine: &str, command: &str) -> Result<String, String> {
        let outcome = self.machines.run(machine, command).unwrap();
        if outcome.succeeded {
            Ok(outcome.output)
        } else {
            Err(outcome.output)
        }
    }

    #[track_caller]
    pub(super) fn run(&mut self, machine: &str, command: &str) -> String {
        match self.try_run(machine, command) {
            Ok(output) => output,
            Err(output) => panic!("{machine}: `{command}` failed:\n{output}"),
        }
    }

    #[track_caller]
    pub(super) fn fails_with(&mut self, command: &str, expected: &str) {
        let output = self.try_run(ADMIN, command).unwrap_err();
        println!("$ {command}\n{output}");
        assert!(output.contains(expected), "expected {expected:?}");
    }

    /// Repeats a command until it succeeds.
    #[track_caller]
    pub(super) fn wait(&mut self, machine: &str, command: &str) -> String {
        until_ok(command, || self.try_run(machine, command))
    }

    /// Installs a `server` or an `agent`. The first server creates the cluster, and the
    /// administrator logs in.
    pub(super) fn install(&mut self, machine: &str, section: &str, flags: &str) {
        let is_first = self.installed.is_empty();
        if !self.installed.iter().any(|name| name == machine) {
            self.installed.push(machine.into());
        }
        if is_first {
            self.run(
                machine,
                &format!("kontiki server install {flags} >/mnt/join"),
            );
            self.run(ADMIN, "$(grep 'kontiki login' /mnt/join)");
            self.run(ADMIN, "kontiki key confirm --recovery-key-file /mnt/join");
        } else {
            self.run(
                machine,
                &format!("$(grep '{section} install' /mnt/join) {flags}"),
            );
        }
    }

    pub(super) fn leader(&mut self) -> String {
        let row = self.wait(ADMIN, "kontiki machine list | grep -w leader");
        row.split(' ').next().unwrap().into()
    }

    /// Starts `request_loop.py` on the workstation, and waits for its first success.
    pub(super) fn start_requests(&mut self, name: &str, args: &str) {
        let script = "python3 $REPO/tests/python/request_loop.py";
        self.run(
            ADMIN,
            &format!("{script} {args} >{name}.log & {name}_pid=$!"),
        );
        self.wait(ADMIN, &format!("grep -q ok$ {name}.log"));
    }

    /// Waits until `count` more requests in a row have succeeded.
    pub(super) fn wait_for_requests(&mut self, name: &str, count: usize) {
        let sent = self.run(ADMIN, &format!("wc -l <{name}.log"));
        let new = format!("tail -n +$(({} + 1)) {name}.log", sent.trim());
        self.wait(
            ADMIN,
            &format!("(($({new} | tail -n {count} | grep -c ok$) == {count}))"),
        );
    }

    /// Stops a loop, and returns its requests from the first success on.
    pub(super) fn stop_requests(&mut self, name: &str) -> Vec<Request> {
        self.wait_for_requests(name, 5);
        let log = self.run(ADMIN, &format!("kill ${name}_pid; cat {name}.log"));
        let requests = parse_requests(&log);
        requests
            .skip_while(|request| request.error.is_some())
            .collect()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for machine in self.installed.iter().filter(|_| std::thread::panicking()) {
            if let Ok(logs) = self
                .machines
                .run(machine, "tail -v -n 40 /var/log/kontiki-*.log")
            {
                eprintln!("--- {machine}\n{}", logs.output);
            }
        }
    }
}

pub(super) fn parse_requests(log: &str) -> impl Iterator<Item = Request> {
    log.lines().filter_map(|line| {
        let mut fields = line.splitn(3, ' ');
        Some(Request {
            start: fields.next()?.parse().ok()?,
            duration: fields.next()?.parse().ok()?,
            error: Some(fields.next()?.to_owned()).filter(|status| status != "ok"),
        })
    })
}

pub(super) fn errors(requests: &[Request]) -> Vec<&str> {
    requests
        .iter()
        .filter_map(|request| request.error.as_deref())
        .collect()
}

/// Returns the longest time between the ends of two successful requests, in seconds.
pub(super) fn longest_gap(requests: &[Request]) -> f64 {
    let successes = requests.iter().filter(|request| request.error.is_none());
    let ends = Vec::from_iter(successes.map(|request| request.start + request.duration));
    ends.windows(2)
        .map(|pair| pair[1] - pair[0])
        .fold(0.0, f64::max)
}
