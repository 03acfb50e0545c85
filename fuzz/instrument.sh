#!/bin/sh
# A RUSTC_WORKSPACE_WRAPPER that adds libFuzzer's counters. Build scripts do not link libFuzzer.
case ${CARGO_CRATE_NAME:-} in
    "" | build_script_*) exec "$@" ;;
esac
exec "$@" -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-level=3 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares
