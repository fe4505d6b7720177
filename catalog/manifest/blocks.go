package manifest

// A Block describes how an HCL block is converted to JSON.
type Block struct {
	// Labels are the fields that the block's labels fill, in order.
	Labels []string
	// List is the list field of the enclosing object that the block is appended to. It is empty for a top-level block.
	List string
	// Inside are the labeled blocks that this one may contain. Any other unlabeled block becomes an object under its own name.
	Inside map[string]Block
}

// definitionBlocks are the blocks of services.d.
func definitionBlocks() map[string]Block {
	return map[string]Block{
		NodeCheckKind: {Labels: []string{"name"}},
		serviceKind: {Labels: []string{"name"}, Inside: map[string]Block{
			"port":     {Labels: []string{"name"}, List: "ports"},
			"check":    {Labels: []string{"name"}, List: "checks"},
			"upstream": {Labels: []string{"service"}, List: "upstreams"},
		}},
	}
}
