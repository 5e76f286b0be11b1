// Package config loads YAML configuration files into structs.
//
// Parsing is strict. Keys must match the json tags exactly, including case. All
// problems in a file are reported together, each with the key's path and, for an
// unknown key, a suggestion. Callers validate the values.
//
// [Load] applies the file over the defaults from [Defaulter], and [Overlay] applies
// environment variables over the result:
//
//	f, err := config.Load[serverFile]("server.yaml")
//	if err == nil {
//		err = config.Overlay(f, "TRIVET_SERVER_", os.Environ())
//	}
package config
