# The values of the installation that the tests share.
telepresence:
  namespaces: [stock]
  sidecarAgents: true
