package fault

import "trivet/test/kit/overlay"

// Tag is the build tag that enables injection. It also marks the binaries that have the [Hooks].
const Tag = "chaos"

const importFault = `OLD "trivet/test/kit/fault";`

// rootKeyHook makes a server whose volume has the root key get its credentials as on Kubernetes, which needs no
// API server once the key is there.
const rootKeyHook = `if _, err := os.Stat(f.DataDir + "/ca.json"); err == nil {
	in, err := bootstrap.Open(ctx, bootstrap.Config{DataDir: f.DataDir})
	if err != nil { return Config{}, err }
	cfg := Config{Keyring: in.Keyring()}
	cfg.Source, cfg.Issuing, err = in.IssueCredentials(f.Name)
	return cfg, err
}; OLD`

// Hooks make trivet call this package. They need the build tag [Tag].
var Hooks = append(placeHooks(), []overlay.Patch{
	callHook,
	{File: "cluster/configfile.go", Old: "src, err := pki.OpenSource(f.Credentials)", New: rootKeyHook},
	{File: "cluster/services.go", Old: "s.authority, err = identity.New(", New: "authority.HasRootKey = len(cfg.Issuing) > 0; OLD"},
	{File: "internal/actor/faults.go", New: actorHooks},
	{File: "internal/actor/system.go", Old: "s.root.core.register()", New: "OLD; go fault.WatchActors(s.root.core.interrupt)"},
	{File: "internal/actor/system.go", Old: "import (", New: importFault},
	{File: "internal/actor/core.go", Old: "return c.hooks.start(inc)", New: "c.injectFault(interruption{}); OLD"},
	{File: "internal/actor/core.go", Old: "return c.hooks.handle(msg)", New: "if c.injectFault(msg) { return nil }; OLD"},
	{File: "cluster/consensus/logstore/store.go", Old: "import (", New: importFault},
	{
		File: "cluster/consensus/logstore/store.go", Old: "return s.backend.StoreLogs(stored)",
		New: "if err := fault.Store(); err != nil { return err }; OLD",
	},
	{File: "node/traffic/forward/requests.go", Old: "import (", New: importFault},
	{File: "node/traffic/forward/requests.go", Old: "r.isHTTP.Do(", New: "fault.Route(); OLD"},
	{File: "fsm/config.go", Old: "import (", New: importFault},
	{File: "fsm/config.go", Old: "return withConfig(row)", New: "fault.PutConfig(op.GetKey()); OLD"},
	{File: "node/debug/traceactor.go", Old: "import (", New: importFault},
	{File: "node/debug/traceactor.go", Old: "func (t *traceActor) emit(line string) error {", New: "OLD fault.Trace();"},
}...)
