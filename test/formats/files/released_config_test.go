//go:build linux

package files

import (
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"trivet/cluster"
	"trivet/internal/config"
	"trivet/internal/module/modbundle"
	"trivet/local/runsession/project"
	"trivet/node"
	"trivet/node/workload"
	ft "trivet/test/kit/formattest"
)

// userFiles are what users write. The empty ones show the defaults.
var userFiles = map[string]string{
	"empty.yaml": "",
	"server.yaml": `
name: server-1
dataDir: data
credentials: credentials
listen: :7500
advertise: a.example:7500
peers: [{name: server-1, address: a.example:7500}]
token: "@token"
raftMultiplier: 2
snapshot: {threshold: 100, interval: 1m30s, trailingLogs: 50}
backups: {interval: 6h, retain: 3, dir: backups}
limits: {callsPerSecond: 10, connections: 200}
upstream: {listen: 127.0.0.1:8081, clients: yes, namespaces: [shop], requireToken: true}
tricorder: {postgres: {urlFile: url, caFile: ca.crt}}
applicationAPI: {port: 9980}
modules: {trust: [release.pub], deploy: [requests]}
requests: {tls: true}
nameServers: [10.0.0.53:53]
kubernetes: {namespace: trivet, podAddress: 10.0.0.1, clusterName: prod}
log: {level: debug, format: text}
`,
	"node.yaml": `
name: node-1
labels: {zone: a}
servers: [a.example:7500]
credentials: credentials
serviceAccount: {tokenFile: /token, caFile: /ca.crt}
stateDir: state
workloadsFile: workloads.yaml
containerd: {namespaces: [moby], hostNetwork: true}
steal: proxy
upstream: {agentPort: 9900, namespaces: [shop]}
modules:
  enabled: true
  trust: [release.pub]
  maxCPUPercent: 5
  retention: {age: 2h, sizeMiB: 64}
  postgres: {urlFile: url}
  prometheus: {enabled: true, maxSeries: 100}
debug: {enabled: true, kubeconfig: {caCertificate: ca.crt, caKey: ca.key, lifetime: 10m, allow: [ops]}}
drainTimeout: 5m
`,
	"workloads.yaml": `
workloads:
  - namespace: shop
    name: web
    routedPorts: [8080]
    pods:
      - name: web-0
        ip: 10.0.0.2
        netns: /run/netns/web
        containers:
          - name: app
            env: {MODE: test}
            ports: [{name: http, port: 8080}, {port: 53, protocol: UDP}]
`,
	"module.yaml": `
name: opens
version: 1.0.0
programs: [{name: on_open, attach: tracepoint, target: syscalls/sys_enter_openat, optional: true}]
params: {min_uid: 1000, paths: [a, b]}
wasmPages: 16
sample: true
budget: {cpu: 5}
`,
	"trivet.yaml": `
namespace: shop
env: {DEBUG: "1", WHO: "${NAME:-nobody}", PRICE: "$$5"}
intercepts:
  web: {port: [3000:8080], header: "x-user: ${USER}"}
`,
}

func TestReleasedConfig(t *testing.T) {
	ft.Run(t, "config", func(_ *testing.T, dir string) {
		for name, text := range userFiles {
			ft.Check(os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
		}
	}, readConfig,
		// The next release made backups daily, and admits more connections.
		"94c87efe.serverDefaults.backups.interval", "94c87efe.serverDefaults.limits.connections",
	)
}

func readConfig(_ *testing.T, dir string) any {
	set := ft.Must(workload.Parse("workloads.yaml", "node-1", readFile(dir, "workloads.yaml")))
	file := ft.Must(project.Load(filepath.Join(dir, "trivet.yaml"), func(name string) string { return map[string]string{"USER": "dana"}[name] }))
	flags := make(map[string][]string)
	for _, i := range append(file.Intercepts, project.Intercept{Settings: file.Settings}) {
		for _, s := range i.Settings {
			flags[i.Name+" --"+s.Name] = ft.Must(s.Values())
		}
	}
	return map[string]any{
		"server": load[cluster.ConfigFile](dir, "server.yaml"), "serverDefaults": load[cluster.ConfigFile](dir, "empty.yaml"),
		"node": load[node.Config](dir, "node.yaml"), "nodeDefaults": load[node.Config](dir, "empty.yaml"),
		"module": load[modbundle.Manifest](dir, "module.yaml"), "workloads": set.Workloads, "project": flags,
	}
}

func load[T any](dir, name string) any {
	return listKeys(reflect.ValueOf(ft.Must(config.Load[T](filepath.Join(dir, name)))))
}

// listKeys returns v with the keys that JSON would omit as empty, so that a new default is noticed.
func listKeys(v reflect.Value) any {
	keys := make(map[string]any)
	if s := reflect.Indirect(v); s.Kind() == reflect.Struct {
		for _, field := range reflect.VisibleFields(s.Type()) {
			if key, _, _ := strings.Cut(field.Tag.Get("json"), ","); key != "" && key != "-" {
				keys[key] = listKeys(s.FieldByIndex(field.Index))
			}
		}
	}
	if len(keys) == 0 {
		return v.Interface()
	}
	return keys
}
