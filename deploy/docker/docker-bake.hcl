# Run from the repository root:
#   REPOSITORY=registry.example.com/paceline docker buildx bake --file deploy/docker/docker-bake.hcl --push
# Only the chart's CPU images, for one architecture:
#   PLATFORMS=linux/amd64 docker buildx bake --file deploy/docker/docker-bake.hcl --push cpu
variable "REPOSITORY" { default = "localhost/paceline" }
variable "TAG" { default = "0.7.0" }
variable "PLATFORMS" { default = "linux/amd64,linux/arm64" }

group "cpu" {
  targets = ["router-cpu", "verifier-cpu", "draft-cpu"]
}

target "default" {
  name = "${image.service}-${image.variant}"
  matrix = {
    image = [
      { service = "router", variant = "cpu", stage = "router" },
      { service = "verifier", variant = "cpu", stage = "verifier" },
      { service = "verifier", variant = "cuda", stage = "verifier" },
      { service = "verifier", variant = "vllm", stage = "verifier-vllm" },
      { service = "draft", variant = "cpu", stage = "draft" },
      { service = "draft", variant = "cuda", stage = "draft" },
      { service = "serve", variant = "cpu", stage = "serve" },
      { service = "serve", variant = "vllm", stage = "serve-vllm" },
    ]
  }
  dockerfile = "deploy/docker/Dockerfile"
  target     = image.stage
  args       = { DEVICE = image.variant == "cpu" ? "cpu" : "cuda" }
  tags       = ["${REPOSITORY}/${image.service}:${TAG}${image.variant == "cpu" ? "" : "-${image.variant}"}"]
  platforms  = split(",", PLATFORMS)
  attest     = ["type=sbom", "type=provenance"]
}
