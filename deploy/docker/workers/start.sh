# Starts a `verifier` or a `draft` worker of compose.yaml, with the drafter that `paceline serve` would choose.
set -eu
service=$1
shift
folder=$(dirname "$0")
config=$(mktemp)
python -m paceline.local.pods "$service" --config "$folder/$service.yaml" --plan "$folder/plan.yaml" --output "$config"
exec python -m "paceline.$service" --config "$config" "$@"
