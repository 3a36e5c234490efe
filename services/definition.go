package services

import (
	"path"
	"slices"
	"strings"
)

// definitionOf converts a unit's properties to a Definition. Each entry of ExecStart begins with
// the program's path and its arguments, including argv[0].
func definitionOf(properties map[string]any) Definition {
	d := Definition{Enabled: properties["UnitFileState"] == "enabled", Masked: properties["LoadState"] == "masked"}
	// The state of a SysV script's unit is always "generated".
	if source, _ := properties["SourcePath"].(string); path.Dir(source) == "/etc/init.d" {
		wantedBy, _ := properties["WantedBy"].([]string)
		d.Enabled = slices.Contains(wantedBy, "multi-user.target")
	}
	d.Name, _ = properties["Id"].(string)
	dir, _ := properties["WorkingDirectory"].(string)
	d.Dir = strings.TrimPrefix(dir, "!") // systemd marks one that may be missing
	d.After, _ = properties["After"].([]string)
	d.Parts = related(properties, "ConsistsOf", "RequiredBy", "BoundBy", "PropagatesStopTo")
	d.Needs = related(properties, "Requires", "BindsTo")
	d.Wants = related(properties, "Wants", "Requires", "BindsTo")
	d.Starters = related(properties, "WantedBy", "RequiredBy", "BoundBy", "UpheldBy", "TriggeredBy")
	d.Persistent, _ = properties["Persistent"].(bool)
	d.Leaves = related(properties, "Triggers")
	if path.Ext(d.Name) == ".target" {
		d.Leaves = slices.DeleteFunc(slices.Compact(slices.Sorted(slices.Values(d.Wants))), func(unit string) bool {
			return !slices.Contains([]string{".service", ".socket", ".timer", ".path"}, path.Ext(unit))
		})
	}
	d.Leaves = slices.DeleteFunc(d.Leaves, func(unit string) bool { return slices.Contains(d.Parts, unit) })
	if starts, _ := properties["ExecStart"].([][]any); len(starts) > 0 && len(starts[0]) > 1 {
		program, _ := starts[0][0].(string)
		if argv, _ := starts[0][1].([]string); len(argv) > 0 {
			d.Command = append([]string{program}, argv[1:]...)
		}
	}
	return d
}

// related returns a new slice with the units that these properties list.
func related(properties map[string]any, dependencies ...string) (units []string) {
	for _, dependency := range dependencies {
		listed, _ := properties[dependency].([]string)
		units = append(units, listed...)
	}
	return units
}
