package client

import "context"

// An IncidentClient reads incidents, and manages acknowledgments and silences.
//
// Deprecated: Use the methods of [Client].
type IncidentClient struct{ client *Client }

// NewIncidentClient returns an IncidentClient that sends its requests through c.
//
// Deprecated: Use the methods of [Client].
func NewIncidentClient(c *Client) IncidentClient { return IncidentClient{client: c} }

// List calls [Client.Incidents].
func (c IncidentClient) List(ctx context.Context, q IncidentQuery) (Incidents, error) {
	return c.client.Incidents(ctx, q)
}

// Get calls [Client.Incident].
func (c IncidentClient) Get(ctx context.Context, id string) (Incident, error) {
	return c.client.Incident(ctx, id)
}

// Acknowledge calls [Client.Acknowledge].
func (c IncidentClient) Acknowledge(ctx context.Context, id string, req AcknowledgeRequest) (Incident, error) {
	return c.client.Acknowledge(ctx, id, req)
}

// Unacknowledge calls [Client.Unacknowledge].
func (c IncidentClient) Unacknowledge(ctx context.Context, id string) (Incident, error) {
	return c.client.Unacknowledge(ctx, id)
}

// Silences calls [Client.Silences].
func (c IncidentClient) Silences(ctx context.Context) (Silences, error) {
	return c.client.Silences(ctx)
}

// Silence calls [Client.Silence].
func (c IncidentClient) Silence(ctx context.Context, req SilenceRequest) (Silence, error) {
	return c.client.Silence(ctx, req)
}

// Unsilence calls [Client.Unsilence].
func (c IncidentClient) Unsilence(ctx context.Context, id string) (Silence, error) {
	return c.client.Unsilence(ctx, id)
}

// A PathClient tests the network paths between callers and instances.
//
// Deprecated: Use [Client.TestPaths].
type PathClient struct{ client *Client }

// NewPathClient returns a PathClient that sends its requests through c.
//
// Deprecated: Use [Client.TestPaths].
func NewPathClient(c *Client) PathClient { return PathClient{client: c} }

// Test calls [Client.TestPaths].
func (c PathClient) Test(ctx context.Context, req PathTestRequest) (PathTest, error) {
	return c.client.TestPaths(ctx, req)
}

// ListDanglingReferences returns the names that refer to nothing.
//
// Deprecated: Use [Client.DanglingReferences].
func ListDanglingReferences(ctx context.Context, c *Client) (DanglingReferences, error) {
	return c.DanglingReferences(ctx)
}
