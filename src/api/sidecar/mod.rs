//! What a sidecar reports about itself and the members of its mesh.
