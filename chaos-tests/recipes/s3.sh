# shellcheck shell=sh
# An object of S3. boto3 signs another URL for each node. Like S3, the source takes the signature for GET only.
publish() {
    mkdir www/bucket
    cp payload www/bucket/object
    cat > routes.conf <<'CONF'
if ($request !~ "^GET .*Signature=") { return 403; }
CONF
}

fetch() {
    export AWS_ENDPOINT_URL="$SOURCE" AWS_ACCESS_KEY_ID="node$NODE" AWS_SECRET_ACCESS_KEY=lab AWS_DEFAULT_REGION=eu-central-1
    url=$(/opt/darter-lab/newest/bin/python -c \
        'import boto3; print(boto3.client("s3").generate_presigned_url("get_object", {"Bucket": "bucket", "Key": "object"}))')
    "$DARTER" get "$url" -o payload
}
