package consulimport_test

import "testing"

func TestWiderDenyIsReportedOnlyIfAnOutcomeChanges(t *testing.T) {
	t.Parallel()

	const allowRest = `{ Action = "allow", HTTP { PathPrefix = "/" } }`

	tests := map[string]struct {
		permissions string
		differs     bool
	}{
		"letter case":       {`{ Action = "deny", HTTP { PathPrefix = "/admin" } }, ` + allowRest, true},
		"trailing slash":    {`{ Action = "deny", HTTP { PathExact = "/42" } }, ` + allowRest, true},
		"HEAD":              {`{ Action = "deny", HTTP { Methods = ["GET"] } }, ` + allowRest, true},
		"no letters":        {`{ Action = "deny", HTTP { PathPrefix = "/42" } }, ` + allowRest, false},
		"HEAD is listed":    {`{ Action = "deny", HTTP { Methods = ["GET", "HEAD"] } }, ` + allowRest, false},
		"denied by default": {`{ Action = "deny", HTTP { PathPrefix = "/admin" } }, { Action = "allow", HTTP { PathPrefix = "/v1" } }`, false},
	}

	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			result := imported(t, "deny", toAPI+`Sources = [{ Name = "web", Permissions = [`+tt.permissions+`] }]`)
			if noted := hasNoteWith(result, "but Consul allows it"); noted != tt.differs {
				t.Errorf("got the notes %+v", result.Notes)
			}
			if v := verified(t, result); (v.Different > 0) != tt.differs {
				t.Errorf("got the differences %+v", v.Differences)
			}
		})
	}
}
