#!/usr/bin/env bash
# with-s3.sh COMMAND...: runs a command with SeaweedFS as an S3 server on loopback. SeaweedFS
# creates the bucket on the first upload.
source "$(dirname "$0")/lib.sh"

trap 'clean_up; rm -f /tmp/seaweedfs-*-2833?.sock' EXIT
stop_signal=KILL
install_conda "$dir/env" seaweedfs
mkdir "$dir/data"
export AWS_ACCESS_KEY_ID=coterie AWS_SECRET_ACCESS_KEY=for-this-test
"$dir/env/bin/weed" -logtostderr=true server -dir "$dir/data" -ip 127.0.0.1 -ip.bind 127.0.0.1 \
    -master.port 18331 -volume.port 18332 -filer.port 18333 -s3 -s3.port 18334 -s3.port.iceberg 0 \
    -filer.localSocket "$dir/filer" -s3.localSocket "$dir/s3" >"$dir/log" 2>&1 &
server=$!
COTERIE_TEST_S3=s3://coterie/test AWS_ENDPOINT_URL_S3=http://127.0.0.1:18334 "$@"
