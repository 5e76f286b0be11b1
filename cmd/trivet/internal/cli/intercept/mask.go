package intercept

import (
	"github.com/spf13/pflag"

	"trivet/cmd/trivet/internal/cli"
)

// maskKey is the name of the flag, and of its key in a project file.
const maskKey = "mask"

// AddMaskFlag defines the flag that names further credentials.
func AddMaskFlag(f *pflag.FlagSet, names *[]string) {
	f.StringSliceVar(names, maskKey, nil, "In kept requests, also mask the headers, parameters and fields with these `names`")
}

// ReadMask returns the names that the project file has for that flag. They only hide values, so the file need not be trusted.
func (o *ProjectOptions) ReadMask(a *cli.App) (names []string, _ error) {
	file, err := o.openProject(a)
	if err != nil || file == nil {
		return nil, err
	}
	for _, s := range file.Settings {
		if s.Name == maskKey && s.ReadsCredential() { // the names are saved with each request
			return nil, s.Errorf("%s must not refer to a credential", maskKey)
		}
	}
	l := &projectLoader{file: file, flags: pflag.NewFlagSet("", pflag.ContinueOnError)}
	AddMaskFlag(l.flags, &names)
	err = l.apply(l.flags, file.Settings)
	return names, err
}

// Routes returns the values of --route as the user has typed them.
func (o *FilterOptions) Routes() []string { return o.routes }
