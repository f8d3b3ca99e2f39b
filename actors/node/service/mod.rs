//! The services that make up a node. A [`NodeService`] bundles the actors, HTTP routes and peer methods of one feature.
//!
//! To add a service, write a function that returns a [`NodeService`], and add it to the list in [`crate::boot::node`]. The function also
//! registers the service's metrics: see [`crate::runtime::metrics`]. A new peer method needs a wire number in [`RpcMethod`].
//!
//! ```text
//! pub fn service(context: &NodeContext) -> NodeService {
//!     let (address, metrics) = (context.tree.register("reports", Some(ROOT)), context.metrics.of::<ReportMetrics>());
//!     let routes = Routes::builder(RouteTrafficKind::Admin, context.clone()).get("/api/v1/reports", RequiredAccess::OPERATE, list);
//!     NodeService::new("reports")
//!         .child(ChildSpec::new(&address, context.env.knobs.isolated, move || (Reports, Arc::clone(&metrics))))
//!         .routes(routes.build())
//!         .peer_method(RpcMethod::Reports, context, |context, call| serve(context, &call.body, call.answer))
//! }
//! ```

#[cfg(test)]
mod tests;

use std::sync::Arc;

use crate::context::NodeContext;
use crate::http::route_table::Routes;
use crate::peers::call::PeerCall;
use crate::peers::inbound::{DuplicatePeerMethod, PeerMethodHandler, PeerMethods};
use crate::peers::links::RpcMethod;
use crate::runtime::supervision::{ChildSpec, ROOT, RestartPolicy, SupervisorActor, SupervisorMessage};

/// Creates the specification of a supervised actor once the node-to-node RPC methods of all services are known.
type ChildFactory = Box<dyn FnOnce(&PeerMethods) -> ChildSpec + Send>;

/// The actors, HTTP routes and node-to-node RPC methods that one feature contributes to a node. Each is optional.
#[must_use]
pub struct NodeService {
    name: &'static str,
    children: Vec<ChildFactory>,
    routes: Routes,
    peer_methods: Vec<(RpcMethod, PeerMethodHandler)>,
}

impl NodeService {
    pub fn new(name: &'static str) -> Self {
        Self { name, children: Vec::new(), routes: Routes::default(), peer_methods: Vec::new() }
    }

    /// Adds an actor under the root supervisor. Children start in the order in which they are added.
    pub fn child(self, spec: ChildSpec) -> Self {
        self.child_with_peer_methods(move |_| spec)
    }

    /// Like [`Self::child`], for an actor that needs the node-to-node RPC methods of all services, including later ones.
    pub fn child_with_peer_methods(mut self, make: impl FnOnce(&PeerMethods) -> ChildSpec + Send + 'static) -> Self {
        self.children.push(Box::new(make));
        self
    }

    /// Adds a supervisor that has the service's name and no work of its own. It calls `children` each time it starts. The node stops if it
    /// keeps failing.
    pub fn supervisor(
        self,
        context: &NodeContext,
        children: impl Fn() -> Vec<ChildSpec> + Send + Sync + 'static,
    ) -> Self {
        let address = context.tree.register::<SupervisorMessage>(self.name, Some(ROOT));
        self.child(ChildSpec::new::<SupervisorActor>(&address, RestartPolicy::VITAL, children))
    }

    /// Adds HTTP routes. Each route declares the access that it requires.
    pub fn routes(self, routes: Routes) -> Self {
        Self { routes: self.routes.merge(routes), ..self }
    }

    /// Serves a method that peers call. `handler` receives a clone of `state`, and must not block.
    pub fn peer_method<S>(mut self, method: RpcMethod, state: &S, handler: fn(&S, PeerCall)) -> Self
    where
        S: Clone + Send + Sync + 'static,
    {
        let state = state.clone();
        self.peer_methods.push((method, Arc::new(move |call| handler(&state, call))));
        self
    }
}

/// The combined actors, routes and RPC methods of a node's services.
#[derive(Default)]
pub struct ServiceTable {
    children: Vec<ChildFactory>,
    routes: Routes,
    peer_methods: PeerMethods,
}

impl ServiceTable {
    /// Appends a service. Fails if one of its peer methods is already served, and panics on a duplicate route.
    pub fn add(&mut self, service: NodeService) -> Result<(), DuplicatePeerMethod> {
        for (method, handler) in service.peer_methods {
            self.peer_methods.register(method, service.name, handler)?;
        }
        self.routes = std::mem::take(&mut self.routes).merge(service.routes);
        self.children.extend(service.children);
        Ok(())
    }

    /// Returns the routes of the services added so far.
    pub fn routes(&self) -> &Routes {
        &self.routes
    }

    /// Returns the children of the root supervisor, in start order.
    pub fn into_children(self) -> Vec<ChildSpec> {
        self.children.into_iter().map(|make| make(&self.peer_methods)).collect()
    }
}
