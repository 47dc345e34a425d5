# Every worker of compose.yaml chooses the drafter from these inputs, so they all agree.
drafter: default
verifier:
  engine: {model: "${MODEL}"}
# A drafter that needs more memory than this is passed over.
verifier_mib: 6144
draft_mib: 6144
