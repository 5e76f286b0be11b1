version: v2
modules:
  - path: proto
lint:
  use: [STANDARD, COMMENT_SERVICE, COMMENT_RPC]
  except:
    # Services are generated into their own Go packages, so that code which
    # needs only messages, such as fsm, does not link gRPC.
    - PACKAGE_DIRECTORY_MATCH
    - PACKAGE_SAME_DIRECTORY
    - PACKAGE_SAME_GO_PACKAGE
    # Names follow Google's API design guide: services have no suffix, and an
    # RPC may return a resource or share a message with another RPC.
    - SERVICE_SUFFIX
    - RPC_REQUEST_RESPONSE_UNIQUE
    - RPC_REQUEST_STANDARD_NAME
    - RPC_RESPONSE_STANDARD_NAME
  # The upstream contracts are served unchanged; proto/contract_test.go pins them.
  ignore: [proto/metropolis, proto/telepresence, proto/tricorder]
  ignore_only:
    # Code mirrors the gRPC status codes, where 0 is OK.
    ENUM_ZERO_VALUE_SUFFIX: [proto/trivet/command/v1/rows.proto]
breaking:
  use: [WIRE_JSON]
