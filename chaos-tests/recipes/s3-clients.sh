# shellcheck shell=sh
# MinIO and its clients. Each read_* function writes the object $KEY to its output.
PATH=/opt/darter-lab/s3/bin:/opt/darter-lab/s3-python/bin:$PATH
export AWS_DEFAULT_REGION=us-east-1 AWS_EC2_METADATA_DISABLED=true
# As in the manual, each client gets the URL by itself.
url=${AWS_ENDPOINT_URL-}
unset AWS_ENDPOINT_URL

aws() {
    command aws --endpoint-url "$url" "$@"
}

serve() {
    mkdir -p certs
    cp registry.crt certs/public.crt
    cp registry.key certs/private.key
    MINIO_ROOT_USER=admin MINIO_ROOT_PASSWORD=admin-secret MINIO_UPDATE=off MINIO_BROWSER=off MINIO_CI_CD=on \
        exec minio server --quiet --certs-dir certs --address :9000 data
}

admin() {
    SSL_CERT_FILE=registry-ca.crt MC_HOST_store="https://admin:admin-secret@$STORE" mc --quiet "$@"
}

prepare() {
    admin mb --ignore-existing store/models
    for user in reader outsider; do admin admin user add store "$user" "$user-secret"; done
    admin admin policy attach store readwrite --user reader
}

# Replaces the objects with a new one, and prints its checksum.
publish() {
    admin rm --recursive --force store/models > /dev/null
    openssl enc -aes-128-ctr -pbkdf2 -pass "pass:$KEY" < /dev/zero 2> /dev/null | head -c "$BYTES" > payload
    admin cp payload "store/models/$KEY" > /dev/null
    cksum < payload
    rm payload
}

read_boto3() {
    python -c '
import os, sys, boto3
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
proxy = os.environ.pop("HTTP_PROXY", None)
s3 = boto3.client("s3", endpoint_url=sys.argv[1], config=Config(proxies=proxy and {"http": proxy}))
classic = TransferConfig(preferred_transfer_client="classic")
s3.download_fileobj("models", os.environ["KEY"], sys.stdout.buffer, Config=classic)' "$url"
}

read_aws() {
    aws s3 cp "s3://models/$KEY" -
}

read_s5cmd() {
    s5cmd --endpoint-url "$url" cat "s3://models/$KEY"
}

# Drives the library of Run:ai's streamer as for a safetensors file: the header, then the tensors.
read_runai() {
    AWS_ENDPOINT_URL=$url RUNAI_STREAMER_S3_USE_VIRTUAL_ADDRESSING=0 python -c '
import ctypes, importlib.util, os, sys
name = "runai_model_streamer"
sys.modules[name] = importlib.util.module_from_spec(importlib.util.find_spec(name))
from runai_model_streamer.libstreamer import libstreamer as core
content = bytearray(int(os.environ["BYTES"]))
address = ctypes.addressof(ctypes.c_char.from_buffer(content))
streamer = core.runai_start()
for cuts in [0, 8], [8, 9000], [9000, len(content) // 3, len(content)]:
    starts, sizes = cuts[:-1], [end - start for start, end in zip(cuts, cuts[1:])]
    path = "s3://models/" + os.environ["KEY"]
    core.runai_request(streamer, [path], [len(starts)], starts, sizes, [address + at for at in starts])
    for _ in starts:
        if error := core.runai_response(streamer)[0]:
            sys.exit(core.runai_response_str(error))
core.runai_end(streamer)
sys.stdout.buffer.write(content)'
}

checksum() {
    "read_$CLIENT" | cksum
}

# Prints the store's answer to a request for a range that the cluster has.
refusal() {
    # shellcheck disable=SC2086
    ! aws ${FLAGS-} s3api get-object --bucket models --key "$KEY" --range bytes=0-8388607 /dev/null 2>&1
}

# Overwrites the object through the agent, in parts, and finds it in a listing.
overwrite() {
    head -c 20000000 /dev/urandom > other
    aws s3 cp --quiet other "s3://models/$KEY"
    aws s3 ls s3://models/ | grep -q "20000000 $KEY"
    cksum < other
}
