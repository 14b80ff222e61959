"""The replicated log. It carries opaque bytes and does not depend on the catalog."""
