# The values of the installation that the tests share.
modules:
  allowUnsigned: true
telepresence:
  namespaces: [stock]
  sidecarAgents: true
