# Stores a token with the viewer role and the cluster's CA certificate in a Secret, for KEDA and Prometheus.
# The Job in templates/monitoring-token.yaml runs this after every install and upgrade.
set -eu
cd "$(mktemp -d)"

if [ -n "${STARLING_CA:-}" ]; then cp "$STARLING_CA" ca.crt; else starling secret certificate >ca.crt; fi
until starling get tokens >/dev/null; do sleep 5; done

token=${CURRENT_TOKEN:-}
if [ -z "$token" ] || ! STARLING_TOKEN=$token STARLING_CA=ca.crt starling get nodes >/dev/null 2>&1; then
    starling delete token helm-monitoring 2>/dev/null || true
    token=$(starling token create helm-monitoring --role viewer)
fi

# Since version 2.18, KEDA uses a CA certificate only together with a client certificate. The nodes never ask for
# one, so this pair grants no access.
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=unused -days 36500 \
    -out unused.crt -keyout unused.key

# Tokens are passed in files, because other processes can read a command line.
printf '{"data": {"token": "%s", "ca.crt": "%s", "unused.crt": "%s", "unused.key": "%s"}}' \
    "$(printf %s "$token" | base64 -w0)" "$(base64 -w0 ca.crt)" "$(base64 -w0 unused.crt)" "$(base64 -w0 unused.key)" \
    >patch.json
account=/var/run/secrets/kubernetes.io/serviceaccount
printf 'Authorization: Bearer %s\n' "$(cat $account/token)" >authorization
curl --silent --show-error --fail --max-time 30 --output /dev/null --cacert $account/ca.crt --header @authorization \
    --request PATCH --header 'Content-Type: application/merge-patch+json' --data @patch.json "$SECRET_URL"
