package gadget

import (
	"fmt"
	"os"
	"path/filepath"

	"trivet/internal/config"
	"trivet/internal/sys/fsutil"
)

// MetadataFile is the name of the file that describes a gadget.
const MetadataFile = "gadget.yaml"

// Files holds the parts of a gadget apart from its objects.
type Files struct {
	// Metadata is the content of [MetadataFile], or nil.
	Metadata []byte
	// HasGuest reports that the gadget has a WASM program.
	HasGuest bool
}

// FindFiles looks in the directory of a gadget's source or object, or in path if that is one.
func FindFiles(path string) (f Files) {
	if info, err := os.Stat(path); err != nil || !info.IsDir() {
		path = filepath.Dir(path)
	}
	// Both files are optional.
	f.Metadata, _ = fsutil.ReadText(filepath.Join(path, MetadataFile), fsutil.MaxTextBytes)
	build, _ := fsutil.ReadText(filepath.Join(path, "build.yaml"), fsutil.MaxTextBytes)
	var settings struct {
		WASM string `yaml:"wasm"`
	}
	f.HasGuest = config.UnmarshalYAML(build, &settings) == nil && settings.WASM != ""
	return f
}

// Metadata holds the parts of [MetadataFile] that trivet uses.
type Metadata struct {
	Name        string                `yaml:"name"`
	Description string                `yaml:"description"`
	Sources     map[string]SourceInfo `yaml:"datasources"`
	Params      struct {
		// EBPF holds the parameters of the object by the names of their variables.
		EBPF map[string]Param `yaml:"ebpf"`
		// WASM holds the parameters of the guest.
		WASM map[string]Param `yaml:"wasm"`
	} `yaml:"params"`
}

// SourceInfo describes a [Source], or one that the guest creates.
type SourceInfo struct {
	Annotations struct {
		// Rest names the bytes that follow an event, and RestLength the field with their number.
		Rest       string `yaml:"ebpf.rest.name"`
		RestLength string `yaml:"ebpf.rest.len"`
		// StackFields lists the stacks of a source that is a profile, separated by commas.
		StackFields string `yaml:"profiles.stack-fields"`
	} `yaml:"annotations"`
	// Fields holds the fields by their paths, such as "proc.pid".
	Fields map[string]Field `yaml:"fields"`
}

// A Field describes a field of a source.
type Field struct {
	Annotations struct {
		Description string `yaml:"description"`
		Unit        string `yaml:"metrics.unit"`
	} `yaml:"annotations"`
}

// A Param describes a parameter.
type Param struct {
	// Key is the name that users know.
	Key string `yaml:"key"`
	// Default replaces the initial value of the variable, unless it is empty.
	Default     string `yaml:"defaultValue"`
	Description string `yaml:"description"`
}

// ParseMetadata decodes [MetadataFile], which may be empty. It ignores unknown keys.
func ParseMetadata(text []byte) (m Metadata, err error) {
	if err := config.UnmarshalYAML(text, &m); err != nil {
		return m, fmt.Errorf("%s: %w", MetadataFile, err)
	}
	return m, nil
}
