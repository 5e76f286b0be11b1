//go:build linux

package devenv

// A workloadsFile lists a node's workloads. It and the types below have those keys of workload.Schema that
// an environment sets.
type workloadsFile struct {
	Workloads []workloadEntry `json:"workloads"`
}

type workloadEntry struct {
	Namespace   string     `json:"namespace"`
	Name        string     `json:"name"`
	Kind        string     `json:"kind,omitempty"`
	RoutedPorts []uint16   `json:"routedPorts,omitempty"`
	Pods        []podEntry `json:"pods"`
}

type podEntry struct {
	Name        string           `json:"name"`
	IP          string           `json:"ip"`
	Netns       string           `json:"netns,omitempty"`
	PID         int              `json:"pid,omitempty"`
	HostNetwork bool             `json:"hostNetwork,omitempty"`
	Stopped     bool             `json:"stopped,omitempty"`
	Containers  []containerEntry `json:"containers"`
}

type containerEntry struct {
	Name  string            `json:"name"`
	Env   map[string]string `json:"env,omitempty"`
	PID   int               `json:"pid,omitempty"`
	Ports []portEntry       `json:"ports,omitempty"`
}

type portEntry struct {
	Name    string `json:"name,omitempty"`
	Port    uint16 `json:"port"`
	Address string `json:"address,omitempty"`
	Listen  string `json:"listen,omitempty"`
	App     string `json:"app,omitempty"`
}

// saveWorkloads writes the workloads file of the environment's first node.
func (e *Env) saveWorkloads(workloads []workloadEntry) error {
	return e.generateConfig("workloads", workloadsFile{Workloads: workloads})
}
