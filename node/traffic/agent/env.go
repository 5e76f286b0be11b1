package agent

import "trivet/node/workload"

// containerVariable names the container that an environment came from.
const containerVariable = "TELEPRESENCE_CONTAINER"

// appEnvironment returns c's environment for the intercepting client, without the
// variables that would break a process on another machine.
func appEnvironment(c workload.Container) (map[string]string, error) {
	env, err := c.Environment()
	delete(env, "HOME")
	delete(env, "PATH")
	env[containerVariable] = c.Name
	return env, err
}
