//! Malformed input: invalid YAML, unknown or duplicate keys, wrong types, bad discovery upstreams.

use super::*;

#[test]
fn unknown_keys_are_found_at_every_level() {
    for (text, begins, contains) in [
        (
            "proxi: {}",
            "1:1: proxi",
            "no such key, did you mean proxy?",
        ),
        (
            "verify: streaming\nsomething: 1",
            "2:1: something",
            "no such key; there are node, secret_file, proxy, peer, ",
        ),
        (
            "proxy: {port: 65001}",
            "1:9: proxy.port",
            "no such key; there are listen, tls",
        ),
        (
            "proxy: {lisen: 127.0.0.1:1}",
            "1:9: proxy.lisen",
            "did you mean listen?",
        ),
        (
            "proxy: {tls: {crt: a}}",
            "1:15: proxy.tls.crt",
            "did you mean cert?",
        ),
        (
            "cache:\n  dir: /var/cache/darter\n  maxsize: 1GiB",
            "3:3: cache.maxsize",
            "did you mean max_size?",
        ),
        (
            "rules:\n  - {regex: a, driect: true}",
            "2:16: rules[0].driect",
            "did you mean direct?",
        ),
        (
            "registries:\n  \"a:1\": {insecure: true}",
            "2:11: registries.\"a:1\".insecure",
            "no such key",
        ),
        (
            "discovery: [{statik: {}}]",
            "1:14: discovery[0].statik",
            "did you mean static?",
        ),
        (
            "discovery: [{static: {addresses: [], x: 1}}]",
            "1:38: discovery[0].static.x",
            "no such key",
        ),
        ("1: 2", "1:1: 1", "no such key"),
        ("<<: {verify: streaming}", "1:1: <<", "no such key"),
    ] {
        assert_wrong(text, begins, contains);
    }
}

#[test]
fn wrong_kinds_are_found() {
    for (text, begins, contains) in [
        ("- a", "1:1", "a mapping is expected, not a list"),
        ("hello", "1:1", "a mapping is expected, not a single value"),
        (
            "proxy: 5",
            "1:8: proxy",
            "a mapping is expected, not a single value",
        ),
        (
            "node: [a]",
            "1:7: node",
            "a mapping is expected, not a list",
        ),
        (
            "cache: {max_size: [1]}",
            "1:19: cache.max_size",
            "a single value is expected, not a list",
        ),
        (
            "proxy: {listen: {a: 1}}",
            "1:17: proxy.listen",
            "not a mapping",
        ),
        (
            "proxy:\n  listen:\n",
            "2:",
            "a single value is expected, not nothing",
        ),
        (
            "discovery: {static: {}}",
            "1:12: discovery",
            "a list is expected, not a mapping",
        ),
        (
            "discovery: [a]",
            "1:13: discovery[0]",
            "a mapping is expected",
        ),
        (
            "discovery: [{static: {addresses: a}}]",
            "1:34: discovery[0].static.addresses",
            "a list is expected",
        ),
        ("rules: [a]", "1:9: rules[0]", "a mapping is expected"),
        (
            "rules: [{regex: a, direct: perhaps}]",
            "1:28: rules[0].direct",
            "not one of: true, false",
        ),
        (
            "hijack: {hosts: a}",
            "1:17: hijack.hosts",
            "a list is expected",
        ),
        (
            "registries: [a]",
            "1:13: registries",
            "a mapping is expected",
        ),
        (
            "node: {role: leader}",
            "1:14: node.role",
            "not one of: node, seed",
        ),
        (
            "node: {cluster: \"a b\"}",
            "1:17: node.cluster",
            "not a name",
        ),
        (
            "verify: later",
            "1:9: verify",
            "not one of: streaming, before_stream",
        ),
        ("manifest_ttl: 31", "1:15: manifest_ttl", "longer than 30s"),
        ("tag_ttl: soon", "1:10: tag_ttl", "not a duration"),
        ("tag_ttl: 24h1ms", "1:10: tag_ttl", "longer than 24h"),
        (
            "registries: {a: {tag_ttl: 2d}}",
            "1:27: registries.a.tag_ttl",
            "longer than 24h",
        ),
        (
            "when_registry_down: panic",
            "1:21: when_registry_down",
            "seen, allow, deny",
        ),
    ] {
        let lines = wrong(text);
        assert!(
            lines.len() == 1 && lines[0].starts_with(&format!("f.yaml:{begins}")),
            "{text} {lines:?}"
        );
        assert!(lines[0].contains(contains), "{text} {lines:?}");
    }
}

#[test]
fn mistakes_in_sources_are_found() {
    for (text, begins, contains) in [
        ("{file: {}}", "1:14: discovery[0].file.path", "missing"),
        (
            "{file: {path: peers}}",
            "1:27: discovery[0].file.path",
            "must be absolute",
        ),
        ("{file: {pat: /a}}", "", ""),
        ("{http: {}}", "1:14: discovery[0].http.url", "missing"),
        (
            "{http: {url: inventory.example.org}}",
            "1:26: discovery[0].http.url",
            "not a URL like https://",
        ),
        (
            "{http: {url: \"https://me:pw@a/b\"}}",
            "1:26: discovery[0].http.url",
            "credentials are not allowed in this URL",
        ),
        ("{dns: {}}", "1:14: discovery[0].dns.name", "missing"),
        (
            "{dns: {name: 'a b'}}",
            "1:26: discovery[0].dns.name",
            "not a DNS name",
        ),
        (
            "{dns: {name: 10.0.0.1}}",
            "1:26: discovery[0].dns.name",
            "not a DNS name",
        ),
        (
            "{dns: {name: \"a.b:53\"}}",
            "1:26: discovery[0].dns.name",
            "no port",
        ),
        (
            "{dns: {name: a.b, port: 0}}",
            "1:37: discovery[0].dns.port",
            "not a port between 1 and 65535",
        ),
        (
            "{dns: {name: a.b, prot: 1}}",
            "1:31: discovery[0].dns.prot",
            "did you mean port?",
        ),
        (
            "{dns: {name: a.b, servers: 10.0.0.1}}",
            "1:40: discovery[0].dns.servers",
            "a list is expected",
        ),
        (
            "{dns: {name: a.b, servers: [a]}}",
            "1:41: discovery[0].dns.servers[0]",
            "not the address of a resolver",
        ),
        (
            "{kubernetes: {}}",
            "1:14: discovery[0].kubernetes",
            "a service, or nodes: true, is expected",
        ),
        (
            "{kubernetes: {nodes: false}}",
            "1:14: discovery[0].kubernetes",
            "a service, or nodes: true",
        ),
        (
            "{kubernetes: {nodes: maybe}}",
            "1:34: discovery[0].kubernetes.nodes",
            "not one of: true, false",
        ),
        (
            "{kubernetes: {nodes: true, service: a}}",
            "1:14: discovery[0].kubernetes",
            "`service` and `nodes: true` cannot be combined",
        ),
        (
            "{kubernetes: {nodes: true, namespace: a}}",
            "1:14: discovery[0].kubernetes.namespace",
            "has no effect",
        ),
        (
            "{kubernetes: {service: A_b}}",
            "1:36: discovery[0].kubernetes.service",
            "not a Kubernetes name",
        ),
        (
            "{kubernetes: {service: a, kubeconfig: b}}",
            "1:51: discovery[0].kubernetes.kubeconfig",
            "must be absolute",
        ),
        ("{kubernetes: {servise: a}}", "", ""),
    ] {
        let text = format!("discovery: [{text}]");
        if begins.is_empty() {
            // The intended key is reported as missing too.
            assert_eq!(wrong(&text).len(), 2, "{text}");
        } else {
            assert_wrong(&text, begins, contains);
        }
    }
    let many = ["10.0.0.1"; 9].join(", ");
    assert_wrong(
        &format!("discovery: [{{dns: {{name: a.b, servers: [{many}]}}}}]"),
        "1:40: discovery[0].dns.servers",
        "more than 8 resolvers",
    );
    // All problems are reported at once.
    assert_eq!(
        wrong("discovery: [{dns: {}}, {kubernetes: {nodes: false}}, {dns: {name: 'a b'}}]").len(),
        3
    );
}

#[test]
fn duplicate_keys_are_found() {
    assert_wrong(
        "verify: streaming\nverify: streaming",
        "2:1: verify",
        "given twice, first in line 1",
    );
    assert_wrong(
        "proxy:\n  listen: 127.0.0.1:1\n  listen: 127.0.0.1:2",
        "3:3: proxy.listen",
        "given twice, first in line 2",
    );
    assert_wrong(
        "registries: {a: {}, a: {}}",
        "1:21: registries.a",
        "given twice",
    );
}

#[test]
fn invalid_yaml_is_found() {
    assert_wrong("proxy: [1\nnode: 2", "2:5", "not valid YAML");
    assert_wrong("proxy: *nothing", "1:8", "not valid YAML");
    assert_wrong(
        "```yaml\nproxy: {}\n```\n",
        "1:1",
        "remove the lines with ```",
    );
    assert_wrong("proxy: {}\n```\n", "2:1", "remove the lines with ```");
}

#[test]
fn the_chart_accepts_the_same_keys() {
    let schema = include_str!("../../../../../deploy/chart/values.schema.json");
    let schema: serde_json::Value = serde_json::from_str(schema).unwrap();
    let names = |of: &serde_json::Value| -> Vec<String> {
        serde_json::from_value(of["propertyNames"]["enum"].clone()).unwrap_or_default()
    };
    let config = &schema["properties"]["config"];
    let mut accepted = Vec::new();
    for name in names(config) {
        let keys = names(&config["properties"][&name]);
        accepted.extend(keys.iter().map(|key| format!("{name}.{key}")));
        accepted.extend(keys.is_empty().then_some(name));
    }
    let mut known: Vec<_> = defaults::KEYS.iter().map(|key| key.path).collect();
    accepted.sort();
    known.sort_unstable();
    assert_eq!(accepted, known);
}
