version: v2
lint:
  use: [STANDARD]
  # All files share this folder, so that one include path is enough.
  except: [DIRECTORY_SAME_PACKAGE, PACKAGE_DIRECTORY_MATCH]
  # The names in these are released, or belong to another product.
  ignore: [activity.proto, backup.proto, client.proto, internal.proto, mirror.proto, peer.proto, relay.proto, rocketmq.proto]
  # Only nodes read its enums. Success is zero there, so that it takes no bytes.
  ignore_only:
    ENUM_VALUE_PREFIX: [mqtt.proto]
    ENUM_ZERO_VALUE_SUFFIX: [mqtt.proto]
