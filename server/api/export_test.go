package api

// Route names one endpoint.
type Route struct{ Method, Pattern string }

// Routes lists all endpoints.
func (a *API) Routes() []Route {
	var out []Route
	for _, r := range a.routes() {
		out = append(out, Route{r.method, r.pattern})
	}
	return out
}

// MaxRevokedSecrets bounds the tombstones of secrets.
const MaxRevokedSecrets = maxRevokedSecrets
