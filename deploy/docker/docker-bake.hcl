# Run from the repository root:
#   REPOSITORY=registry.example.com/paceline docker buildx bake --file deploy/docker/docker-bake.hcl --push
variable "REPOSITORY" { default = "localhost/paceline" }
variable "TAG" { default = "0.2.0" }

target "default" {
  name = "${image.service}-${image.device}"
  matrix = {
    image = [
      { service = "router", device = "cpu" },
      { service = "verifier", device = "cpu" },
      { service = "verifier", device = "cuda" },
      { service = "draft", device = "cpu" },
      { service = "draft", device = "cuda" },
    ]
  }
  dockerfile = "deploy/docker/Dockerfile"
  target     = image.service
  args       = { DEVICE = image.device }
  tags       = ["${REPOSITORY}/${image.service}:${TAG}${image.device == "cuda" ? "-cuda" : ""}"]
  platforms  = ["linux/amd64", "linux/arm64"]
  attest     = ["type=sbom", "type=provenance"]
}
