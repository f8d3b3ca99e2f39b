//! The route table. Dispatch and authorization both use it, so a route cannot exist without its required access.
//!
//! In a path pattern, `{name}` matches one non-empty segment, `{+name}` the non-empty rest of the path, and `{*name}` the rest even if it
//! is empty. The first matching route wins. The exception is a catch-all pattern such as `/{index}`, which has no literal segment: it
//! applies only to its own methods, and only to paths that no other route matches.

use std::fmt;
use std::future::ready;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use millpond_core::access::{AccessOperation, Principal, Role};
use percent_encoding::percent_decode_str;

use crate::http::common::body::drain;
use crate::http::error::RequestError;

/// The access that a client needs to use a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredAccess {
    /// The route needs no authentication.
    Public,
    /// The route is public if the node sets `open_metrics`. Otherwise it needs an authenticated client.
    Metrics,
    /// Any authenticated client.
    Authenticated,
    /// The client needs the given role. To change the cluster, it also needs access to all tenants and streams.
    Role(Role),
    /// The client must be an admin, possibly one restricted to some tenants. The handler authorizes each token or tenant that it touches.
    AnyAdmin,
    /// The client needs the role `operate`, and may be restricted. The handler authorizes each query that it touches.
    AnyOperator,
}

impl RequiredAccess {
    pub const WRITE: Self = Self::Role(Role::Write);
    pub const READ: Self = Self::Role(Role::Read);
    pub const OPERATE: Self = Self::Role(Role::Operate);
    pub const DELETE: Self = Self::Role(Role::Delete);
    pub const RULES: Self = Self::Role(Role::Rules);
    pub const ADMIN: Self = Self::Role(Role::Admin);

    /// Returns the access that a request needs. A path without a route is denied to all but unrestricted admins.
    pub(crate) fn of(route: Option<RouteMatch<'_>>) -> Self {
        route.map_or(Self::ADMIN, |matched| matched.route.access)
    }

    /// Returns the operation to authorize for a request with this method, or `None` if no role is needed.
    pub(crate) fn operation(self, method: &Method) -> Option<AccessOperation<'static>> {
        match self {
            Self::Public | Self::Metrics | Self::Authenticated => None,
            Self::Role(role @ (Role::Write | Role::Read | Role::Delete | Role::Rules)) => {
                Some(AccessOperation::Use(role))
            }
            Self::Role(Role::Operate) if method.is_safe() => Some(AccessOperation::Use(Role::Operate)),
            Self::Role(role @ (Role::Operate | Role::Admin)) => Some(AccessOperation::ClusterWide(role)),
            Self::AnyAdmin => Some(AccessOperation::Use(Role::Admin)),
            Self::AnyOperator => Some(AccessOperation::Use(Role::Operate)),
        }
    }

    /// Returns true if a request changes the cluster or a stored object, or cancels a query.
    pub(crate) fn changes(route: Option<RouteMatch<'_>>, method: &Method) -> bool {
        !method.is_safe()
            && match Self::of(route) {
                // A reader can save a search.
                Self::READ => route.is_some_and(|route| route.class() == RouteTrafficKind::Admin),
                Self::WRITE | Self::Public | Self::Metrics | Self::Authenticated => false,
                Self::OPERATE | Self::DELETE | Self::RULES | Self::ADMIN | Self::AnyAdmin | Self::AnyOperator => true,
            }
    }
}

/// The kind of traffic on a route. It selects the CORS policy, the threads and the connection slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteTrafficKind {
    /// Routes that store records. They run on the ingest threads, and responses are not compressed.
    Ingest,
    /// Routes that read records. They change nothing, whatever the method.
    Query,
    /// Routes that inspect or change the node or its cluster. Only these are served on the connections reserved for operators.
    Admin,
}

/// Serves the requests of a route.
pub trait RouteHandler: Send + Sync {
    /// Serves a request that has been authorized.
    fn call(&self, request: Request, principal: Arc<Principal>) -> BoxFuture<'_, Response>;

    /// Formats an authentication or authorization error in the route's protocol.
    fn reject(&self, _head: &Parts, error: RequestError) -> Response {
        error.into_response()
    }
}

#[derive(Clone)]
struct Route {
    class: RouteTrafficKind,
    methods: Vec<Method>,
    path: &'static str,
    is_catch_all: bool,
    allows_stale: bool,
    access: RequiredAccess,
    handler: Arc<dyn RouteHandler>,
}

impl fmt::Debug for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {} ({:?})", self.methods, self.path, self.access)
    }
}

/// A table of routes, each with its methods, path pattern, required access and handler.
#[derive(Clone, Debug, Default)]
pub struct Routes(Vec<Route>);

impl Routes {
    /// Starts a table of routes whose handlers are async functions of `state` and the request.
    pub fn builder<S>(class: RouteTrafficKind, state: S) -> RoutesBuilder<S> {
        RoutesBuilder { class, state, routes: Self::default() }
    }

    /// Adds a route. Panics if the table already has one for this pattern and one of these methods.
    pub fn add(
        &mut self,
        class: RouteTrafficKind,
        methods: &[Method],
        path: &'static str,
        access: RequiredAccess,
        handler: Arc<dyn RouteHandler>,
    ) {
        let is_catch_all = path.split('/').skip(1).all(|segment| segment.starts_with('{'));
        self.push(Route { class, methods: methods.to_vec(), path, is_catch_all, allows_stale: false, access, handler });
    }

    /// Appends the routes of another table. Panics on a duplicate, like [`Self::add`].
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        other.0.into_iter().for_each(|route| self.push(route));
        self
    }

    /// Marks these routes as honouring `stale=true`, with which a token may be checked against an outdated cluster state.
    #[must_use]
    pub fn allowing_stale(mut self) -> Self {
        self.0.iter_mut().for_each(|route| route.allows_stale = true);
        self
    }

    fn push(&mut self, route: Route) {
        let is_taken = self.methods_of(route.path).any(|method| route.methods.contains(method));
        assert!(!is_taken, "duplicate route {route:?}");
        self.0.push(route);
    }

    fn methods_of(&self, pattern: &'static str) -> impl Iterator<Item = &Method> {
        self.0.iter().filter(move |route| route.path == pattern).flat_map(|route| &route.methods)
    }

    /// Returns the method, path pattern and required access of every route, with one item per method.
    pub fn entries(&self) -> impl Iterator<Item = (&Method, &'static str, RequiredAccess)> {
        self.0.iter().flat_map(|route| route.methods.iter().map(|method| (method, route.path, route.access)))
    }

    /// Finds the route of a request, or returns `None` if the path is unknown.
    ///
    /// If only the method is wrong, the match responds with 405. It then requires the access of the path's GET route for a safe method,
    /// and that of its other route for an unsafe one, if the path has both.
    pub fn resolve(&self, method: &Method, path: &str) -> Option<RouteMatch<'_>> {
        let accepts = |route: &&Route| route.methods.contains(method) && matches_pattern(route.path, path);
        let is_similar = |route: &&Route| route.methods.contains(&Method::GET) == method.is_safe();
        let specific = || self.0.iter().filter(|route| !route.is_catch_all);
        let on_path = || specific().filter(|route| matches_pattern(route.path, path));
        let route = specific()
            .find(accepts)
            .or_else(|| on_path().find(is_similar))
            .or_else(|| on_path().next())
            .or_else(|| self.0.iter().find(accepts))?;
        Some(RouteMatch { routes: self, route })
    }
}

fn matches_pattern(pattern: &str, path: &str) -> bool {
    let (mut expected, mut given) = (pattern.split('/'), path.split('/'));
    loop {
        match (expected.next(), given.next()) {
            (None, None) => return true,
            (Some(part), Some(_)) if part.starts_with("{*") => return true,
            (Some(part), Some(segment)) if part.starts_with("{+") => {
                return !segment.is_empty() || given.next().is_some();
            }
            (Some(part), Some(segment)) if part.starts_with('{') && !segment.is_empty() || part == segment => {}
            (_, _) => return false,
        }
    }
}

/// The route that matches the path of a request.
#[derive(Clone, Copy, Debug)]
pub struct RouteMatch<'r> {
    routes: &'r Routes,
    route: &'r Route,
}

impl<'r> RouteMatch<'r> {
    pub fn class(self) -> RouteTrafficKind {
        self.route.class
    }

    /// See [`Routes::allowing_stale`].
    pub fn allows_stale(self) -> bool {
        self.route.allows_stale
    }

    /// Returns the path pattern.
    pub fn path(self) -> &'static str {
        self.route.path
    }

    /// Runs the handler, or responds with 405 if the route does not accept the method. The caller must have authorized the request.
    pub(crate) fn serve(self, request: Request, principal: Arc<Principal>) -> BoxFuture<'r, Response> {
        if self.route.methods.contains(request.method()) {
            return self.route.handler.call(request, principal);
        }
        drain(request.into_body());
        let allow = if self.route.class == RouteTrafficKind::Ingest {
            self.route.methods.iter().map(Method::as_str).collect::<Vec<_>>().join(", ")
        } else {
            self.routes.methods_of(self.route.path).map(Method::as_str).collect::<Vec<_>>().join(",")
        };
        ready((StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, allow)]).into_response()).boxed()
    }

    /// Formats an authentication or authorization error in the route's protocol.
    pub(crate) fn reject(self, parts: &Parts, error: RequestError) -> Response {
        self.route.handler.reject(parts, error)
    }
}

/// Builds routes of one class that share a state. Each handler receives a clone of the state.
#[derive(Debug)]
pub struct RoutesBuilder<S> {
    class: RouteTrafficKind,
    state: S,
    routes: Routes,
}

/// What a handler returns.
pub trait Reply: Future<Output: IntoResponse> + Send + 'static {}

impl<F: Future<Output: IntoResponse> + Send + 'static> Reply for F {}

/// A function from the state and a request to a reply.
pub trait Handler<S, F>: Fn(S, Request) -> F + Send + Sync + 'static {}

impl<S, F, H: Fn(S, Request) -> F + Send + Sync + 'static> Handler<S, F> for H {}

impl<S: Clone + Send + Sync + 'static> RoutesBuilder<S> {
    /// Adds a route for GET and HEAD.
    #[must_use]
    pub fn get<F: Reply>(self, path: &'static str, access: RequiredAccess, handler: impl Handler<S, F>) -> Self {
        self.route(&[Method::GET, Method::HEAD], path, access, handler)
    }

    #[must_use]
    pub fn post<F: Reply>(self, path: &'static str, access: RequiredAccess, handler: impl Handler<S, F>) -> Self {
        self.route(&[Method::POST], path, access, handler)
    }

    /// Adds a route for GET, HEAD and POST.
    #[must_use]
    pub fn get_or_post<F: Reply>(
        self,
        path: &'static str,
        access: RequiredAccess,
        handler: impl Handler<S, F>,
    ) -> Self {
        self.route(&[Method::GET, Method::HEAD, Method::POST], path, access, handler)
    }

    /// Adds a route for these methods.
    #[must_use]
    pub fn route<F: Reply>(
        mut self,
        methods: &[Method],
        path: &'static str,
        access: RequiredAccess,
        handler: impl Handler<S, F>,
    ) -> Self {
        let state = self.state.clone();
        let function =
            Box::new(move |request| handler(state.clone(), request).map(IntoResponse::into_response).boxed());
        self.routes.add(self.class, methods, path, access, Arc::new(FnHandler { pattern: path, function }));
        self
    }

    pub fn build(self) -> Routes {
        self.routes
    }
}

/// A route handler that calls a function. It passes the authenticated caller and the path parameters as request extensions.
struct FnHandler {
    pattern: &'static str,
    function: Box<dyn Fn(Request) -> BoxFuture<'static, Response> + Send + Sync>,
}

impl RouteHandler for FnHandler {
    fn call(&self, mut request: Request, principal: Arc<Principal>) -> BoxFuture<'_, Response> {
        match PathParams::parse(self.pattern, request.uri().path()) {
            Ok(params) => {
                request.extensions_mut().insert(params);
                request.extensions_mut().insert(principal);
                (self.function)(request)
            }
            Err(error) => ready(error.into_response()).boxed(),
        }
    }
}

/// The names and percent-decoded values of a request's path parameters.
#[derive(Clone, Debug)]
struct PathParams(Vec<(&'static str, String)>);

impl PathParams {
    /// Extracts the parameters from a path that matches the pattern.
    fn parse(pattern: &'static str, path: &str) -> Result<Self, RequestError> {
        let segments = pattern.split('/').zip(path.splitn(pattern.split('/').count(), '/'));
        let params = segments.filter(|(part, _)| part.starts_with('{')).map(|(part, value)| {
            let name = part.trim_matches(['{', '*', '+', '}']);
            let invalid = |_| RequestError::bad_request(format!("Invalid URL: Invalid UTF-8 in `{name}`"));
            Ok((name, percent_decode_str(value).decode_utf8().map_err(invalid)?.into_owned()))
        });
        params.collect::<Result<_, _>>().map(Self)
    }
}

/// Returns a percent-decoded path parameter. Panics if the route's pattern has no parameter of this name.
pub fn path_param(request: &Request, name: &str) -> String {
    let params = request.extensions().get::<PathParams>().map_or(&[][..], |params| &params.0);
    params.iter().find(|(known, _)| *known == name).expect("the route's pattern has this parameter").1.clone()
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use http_body_util::BodyExt as _;

    use super::*;

    fn table() -> Routes {
        let echo = |(), request: Request| ready(path_param(&request, "name"));
        let reads =
            Routes::builder(RouteTrafficKind::Admin, ()).get("/one/{name}", RequiredAccess::OPERATE, echo).build();
        let writes = Routes::builder(RouteTrafficKind::Admin, ())
            .post("/one/{name}", RequiredAccess::AnyAdmin, echo)
            .post("/rest/{+name}", RequiredAccess::OPERATE, echo);
        reads.merge(writes.build())
    }

    async fn send(method: Method, path: &str) -> Response {
        let (routes, request) = (table(), Request::builder().method(method).uri(path).body(Body::empty()).unwrap());
        routes.resolve(request.method(), path).unwrap().serve(request, Arc::new(Principal::anonymous_admin())).await
    }

    #[tokio::test]
    async fn path_parameters_are_percent_decoded() {
        for (path, value) in [("/one/a%2Fb+c", "a/b+c"), ("/one/50%", "50%"), ("/rest/a/b%20c", "a/b c")] {
            assert_eq!(send(Method::POST, path).await.into_body().collect().await.unwrap().to_bytes(), value);
        }
        assert_eq!(send(Method::GET, "/one/%ff").await.status(), StatusCode::BAD_REQUEST);
        assert!(["/one/", "/one/a/b", "/rest/"].iter().all(|path| table().resolve(&Method::POST, path).is_none()));
    }

    #[tokio::test]
    async fn a_wrong_method_needs_the_access_of_the_path_and_gets_405() {
        let response = send(Method::DELETE, "/one/a").await;
        assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED);
        assert_eq!(response.headers()[header::ALLOW], "GET,HEAD,POST");
        let access = |method| RequiredAccess::of(table().resolve(&method, "/one/a"));
        assert_eq!(
            (access(Method::TRACE), access(Method::DELETE)),
            (RequiredAccess::OPERATE, RequiredAccess::AnyAdmin)
        );
    }

    #[test]
    #[should_panic(expected = "duplicate route")]
    fn a_duplicate_route_is_rejected() {
        drop(table().merge(table()));
    }
}
