//go:build e2e

package harmless

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"testing"

	"trivet/test/kit/needs"
)

var (
	matrixSeed   = flag.Uint64("seed", 1, "the seed of TestMatrix, which picks the sample and each cell's capabilities")
	cellsPattern = flag.String("cells", "", "run the cells of TestMatrix whose names match this regular expression, whatever the seed")
)

// The sample has the known cells, sampledSettings further settings, and sampledPairs further pairs in each setting.
const sampledSettings, sampledPairs = 1, 4

// The protocols, all without TLS.
const protoHTTP1, protoHTTP2, protoGRPC = "http1", "http2", "grpc"

var protocols = []string{protoHTTP1, protoHTTP2, protoGRPC}

// A setting is what the cells that run together have in common.
type setting struct {
	// scene is a key of scenes, and command is "intercept" or "catch".
	scene, command string
	// ports is "low" or "high", and capabilities is "chart" or "unit".
	ports, capabilities string
}

func (s setting) String() string {
	return fmt.Sprintf("%s/%s/%s/%s", s.scene, s.command, s.ports, s.capabilities)
}

// A pair is a client and a server that share a protocol.
type pair struct {
	client clientKind
	server string
}

func (p pair) String() string { return fmt.Sprintf("%v/%s", p.client, p.server) }

// A cell is a pair in a setting.
type cell struct {
	setting setting
	pair    pair
}

func (c cell) String() string { return fmt.Sprintf("%v/%v", c.setting, c.pair) }

// knownCells have each shown a fault, so every run has them.
var knownCells = []string{
	// The router's SETTINGS contradicted the application's.
	"owner-first/intercept/high/unit/node-http2/go",
	"owner-first/intercept/high/unit/curl-http2/go",
	// The node could not bind port 80 for a connection that it had closed.
	"old/intercept/low/chart/go-http1/go",
	// A GOAWAY failed the calls of a client that does not repeat them.
	"old/intercept/low/chart/node-grpc/node",
	"old/catch/high/chart/node-connect/node",
	// The node accepted connections for an application that did not.
	"frozen/intercept/high/chart/nginx-http1/node",
	"frozen/intercept/high/chart/haproxy-http1/go",
	// The owner's waiting requests made the router send a GOAWAY.
	"breakpoint/intercept/high/unit/node-http2/node",
}

// TestMatrix runs real clients against real servers, beside a keyed intercept or a catch that starts and
// ends under traffic. Each cell has a control, in which the same client does the same on a port of the same
// server that trivet does not touch. A cell may show only the faults that its control shows in the same phase.
//
// A cell is named SCENE/COMMAND/PORTS/CAPABILITIES/CLIENT/SERVER. "make proof" runs all, and CI a sample.
func TestMatrix(t *testing.T) {
	cells := selectCells(t)
	m := newMatrix(t, cells)
	var settings []setting
	pairs := map[setting][]pair{}
	for _, c := range cells {
		if pairs[c.setting] == nil {
			settings = append(settings, c.setting)
		}
		pairs[c.setting] = append(pairs[c.setting], c.pair)
	}
	for _, s := range settings {
		t.Run(s.String(), func(t *testing.T) { m.play(t, s, pairs[s]) })
	}
	t.Logf("seed %d: %d cells in %d settings, with %d requests", *matrixSeed, len(cells), len(settings), m.ledger.size())
}

func selectCells(t *testing.T) []cell {
	cells, random := listCells(), rand.New(rand.NewPCG(*matrixSeed, 0))
	if *cellsPattern != "" {
		pattern, err := regexp.Compile(*cellsPattern)
		if err != nil {
			t.Fatal(err)
		}
		cells = slices.DeleteFunc(cells, func(c cell) bool { return !pattern.MatchString(c.String()) })
		if len(cells) == 0 {
			t.Fatalf("no cell matches %s", pattern)
		}
		return cells
	}
	known := slices.DeleteFunc(slices.Clone(cells), func(c cell) bool { return !slices.Contains(knownCells, c.String()) })
	if len(known) != len(knownCells) {
		t.Fatalf("of the known cells, the matrix has only %v", known)
	}
	choose := needs.Scale(chooseSample, chooseCapabilities)
	chosen := choose(cells, known, random)
	return slices.DeleteFunc(cells, func(c cell) bool { return !chosen[c] && !slices.Contains(known, c) })
}

// listCells returns every cell, with both sets of capabilities.
func listCells() (cells []cell) {
	for _, s := range listSettings() {
		for _, client := range clientKinds {
			for _, server := range serverNames {
				if scenes[s.scene].suits(s.command, client) {
					cells = append(cells, cell{s, pair{client, server}})
				}
			}
		}
	}
	return cells
}

func listSettings() (settings []setting) {
	for _, scene := range slices.Sorted(maps.Keys(scenes)) {
		for _, command := range []string{"intercept", "catch"} {
			for _, ports := range []string{"low", "high"} {
				settings = append(settings, setting{scene, command, ports, "chart"}, setting{scene, command, ports, "unit"})
			}
		}
	}
	return settings
}

// chooseCapabilities chooses one of each two cells that differ only in their capabilities.
func chooseCapabilities(cells, _ []cell, random *rand.Rand) map[cell]bool {
	chosen := map[cell]bool{}
	for _, c := range cells {
		if c.setting.capabilities == "chart" {
			c.setting.capabilities = []string{"chart", "unit"}[random.IntN(2)]
			chosen[c] = true
		}
	}
	return chosen
}

// chooseSample keeps to few settings, because a setting costs much more time than a pair.
func chooseSample(cells, known []cell, random *rand.Rand) map[cell]bool {
	vacancies := map[setting]int{}
	for _, c := range known {
		vacancies[c.setting] = sampledPairs
	}
	settings := len(vacancies) + sampledSettings
	chosen := map[cell]bool{}
	for _, i := range random.Perm(len(cells)) {
		c := cells[i]
		if _, isSampled := vacancies[c.setting]; !isSampled && len(vacancies) < settings {
			vacancies[c.setting] = sampledPairs
		}
		if vacancies[c.setting] > 0 {
			vacancies[c.setting]--
			chosen[c] = true
		}
	}
	return chosen
}
