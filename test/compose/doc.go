// Package compose tests docker-compose.yml. Writes and an intercept must survive a
// leader crash, pause or partition, and restarts of the sample and the node.
//
// If no Docker daemon is running, the test starts one in a private network
// namespace so that its bridges and firewall rules are removed afterwards. Set
// TRIVET_COMPOSE to override the Compose command.
package compose
