//! v1's flags, configuration and codes.

#![allow(clippy::unwrap_used, clippy::panic)]

use super::*;

fn read(line: &str) -> Result<Dfget, ExitCode> {
    Dfget::parse_args(
        ["dfget"]
            .into_iter()
            .chain(line.split_whitespace())
            .map(OsString::from),
    )
}

#[test]
fn the_definition_is_sound() {
    <Dfget as clap::CommandFactory>::command().debug_assert();
}

#[test]
fn v1_flags_are_accepted() {
    for line in [
        "-u http://h/f -o /x/f -s 20M --minrate 64KB --totallimit 40MB -e 5m -i id \
         -p cdn -f a&b -b --console --verbose",
        "--url=http://h/f --output=f --locallimit=20971520 --timeout=1h30m0s \
         --md5=900150983cd24fb0d6963f7d28e17f72",
        "-u http://h/f --callsystem x --cacerts a,b --header Accept:* --header Host:abc \
         -n 127.0.0.1:8002=1 --insecure=true",
        "-u http://h/f --notbs --dfdaemon --clientqueue 6 --home /x --ip 127.0.0.1 --port 15001 \
         --expiretime 3m0s --alivetime 5m",
        "version",
        "server --data /x --port 15001 --alivetime 5m0s",
    ] {
        assert!(read(line).is_ok(), "{line}");
    }
    let failure = format!("{:?}", ExitCode::from(1));
    for line in [
        "",
        "-u h/f",
        "-u http://h/f --port 80",
        "-u http://h/f -p x",
        "-u http://h/f --speed 1",
        "-u http://h/f -s x",
    ] {
        assert_eq!(
            read(line).map_err(|code| format!("{code:?}")).err(),
            Some(failure.clone()),
            "{line}"
        );
    }
    assert_eq!(
        format!("{:?}", read("--help").err().unwrap()),
        format!("{:?}", ExitCode::SUCCESS)
    );
}

#[test]
fn flags_override_the_file_which_overrides_v1_defaults() {
    let file = DfgetConfig {
        file_rate_limit: Some(1),
        min_rate: None,
        total_rate_limit: Some(3),
        work_home: Some("/file".into()),
    };
    let complete = |line: &str, file: DfgetConfig| {
        let mut dfget = read(&format!("-u http://h/f {line}")).unwrap();
        dfget.apply_defaults(file);
        let GetOptions {
            locallimit,
            minrate,
            totallimit,
            home,
            ..
        } = dfget.options;
        (locallimit.unwrap(), minrate.unwrap(), totallimit, home)
    };
    assert_eq!(
        complete("", DfgetConfig::default()),
        (20 << 20, 64 << 10, None, None)
    );
    assert_eq!(
        complete("", file.clone()),
        (1, 64 << 10, Some(3), Some("/file".into()))
    );
    assert_eq!(
        complete("-s 0 --minrate 5 --totallimit 6 --home /flag", file),
        (0, 5, Some(6), Some("/flag".into()))
    );
}

#[test]
fn codes_match_v1() {
    for (code, exit) in [
        (DfgetCode::ServerUnsupported, 76),
        (DfgetCode::SetupFailed, 77),
        (DfgetCode::NoHomeDirectory, 78),
        (DfgetCode::DownloadFailed, 80),
    ] {
        assert_eq!(
            format!("{:?}", code.exit()),
            format!("{:?}", ExitCode::from(exit))
        );
    }
    let reasons = [
        (None, 0),
        (Some(BypassReason::Unreached), 1),
        (Some(BypassReason::Wrong), 2),
        (Some(BypassReason::Broken), 3),
        (Some(BypassReason::NoAgent), 8),
        (Some(BypassReason::Refused), 10),
        (Some(BypassReason::Asked), 100),
    ];
    assert!(
        reasons
            .iter()
            .all(|(bypass, number)| reason_code(*bypass) == *number)
    );
    let forbidden = TransferError::FallbackForbidden {
        bypass: BypassReason::Unreached,
        why: String::new(),
    };
    assert_eq!(DfgetError::from(&forbidden).reason, 1001);
    let room = TransferError::Output(OutputError::NoSpace {
        path: String::new(),
        wanted: 2,
        free: 1,
    });
    assert_eq!(DfgetError::from(&room).reason, 1004);
}

#[test]
fn the_program_is_known_by_its_name() {
    for (program, known) in [
        ("dfget", true),
        ("/usr/bin/dfget", true),
        ("darter", false),
        ("/dfget/darter", false),
    ] {
        assert_eq!(is_invoked(Some(&program.into())), known, "{program}");
    }
    assert!(!is_invoked(None));
}

#[test]
fn the_log_has_the_v1_format() {
    let home = tempfile::tempdir().unwrap();
    DfgetLog::open(home.path(), "1-2.345", false, false).write_line(Level::Info, "a\nb");
    DfgetLog::open(home.path(), "1-2.345", false, false)
        .write_line(Level::Debug, "only with --verbose");
    let text = std::fs::read_to_string(log_file(home.path())).unwrap();
    let pattern =
        regex::Regex::new(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3} INFO sign:1-2\.345 : a b\n$")
            .unwrap();
    assert!(pattern.is_match(&text), "{text}");
    assert!(
        regex::Regex::new(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d$")
            .unwrap()
            .is_match(&log::truncated_utc_now(19))
    );
}
