version: v2
lint:
  use:
    - STANDARD
  except:
    # Open, Release, Drain and Describe are shared by the two worker services on purpose.
    - RPC_REQUEST_RESPONSE_UNIQUE
    - RPC_REQUEST_STANDARD_NAME
    - RPC_RESPONSE_STANDARD_NAME
breaking:
  use:
    - FILE
    - FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED
  # The workers' protocol is internal, so it only has to stay compatible on the wire.
  ignore_only:
    FIELD_NO_DELETE: [paceline/v1/draft.proto, paceline/v1/verifier.proto]
    MESSAGE_NO_DELETE: [paceline/v1/common.proto, paceline/v1/draft.proto, paceline/v1/verifier.proto]
