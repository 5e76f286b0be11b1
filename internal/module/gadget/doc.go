// Package gadget reads the declarations and metadata of a gadget of Inspektor Gadget.
//
// The macros of that project's include/gadget directory leave variables in the object whose
// names describe its outputs, and gadget.yaml adds descriptions and defaults. Package modinfer
// turns both into a manifest. Nodes need only the maps that the gadget's loader would serve.
package gadget
