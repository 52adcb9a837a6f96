//! The messages of the Container Storage Interface that the driver takes and answers, with the fields that it looks at.
//!
//! Names and numbers are those of `csi.proto` of <https://github.com/container-storage-interface/spec> (version 1; Apache License
//! 2.0), which says what they mean. A field of a `oneof` is an `Option` here, which is the same on the wire.

use std::collections::BTreeMap;

use prost::Message;

/// `PluginCapability.Service.Type`.
pub const CONTROLLER_SERVICE: i32 = 1;
/// `PluginCapability.VolumeExpansion.Type`.
pub const ONLINE: i32 = 1;
/// `ControllerServiceCapability.RPC.Type`.
pub const CREATE_DELETE_VOLUME: i32 = 1;
pub const EXPAND_VOLUME: i32 = 9;
/// `NodeServiceCapability.RPC.Type`.
pub const GET_VOLUME_STATS: i32 = 2;
/// `VolumeCapability.AccessMode.Mode`.
pub const SINGLE_NODE_WRITER: i32 = 1;
pub const SINGLE_NODE_READER_ONLY: i32 = 2;
pub const MULTI_NODE_READER_ONLY: i32 = 3;
pub const MULTI_NODE_MULTI_WRITER: i32 = 5;
/// `VolumeUsage.Unit`.
pub const BYTES: i32 = 1;

/// Each message of which nothing is looked at.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Empty {}

/// Each message that is one value of an enum: `Service`, `VolumeExpansion`, `RPC` and `AccessMode`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Choice {
    #[prost(int32, tag = "1")]
    pub value: i32,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct GetPluginInfoResponse {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub vendor_version: String,
}

/// `PluginCapability`; and `ControllerServiceCapability` and `NodeServiceCapability`, whose first field is `rpc`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Capability {
    #[prost(message, optional, tag = "1")]
    pub service: Option<Choice>,
    #[prost(message, optional, tag = "2")]
    pub volume_expansion: Option<Choice>,
}

/// The answer of each of the three services about its capabilities.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Capabilities {
    #[prost(message, repeated, tag = "1")]
    pub capabilities: Vec<Capability>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ProbeResponse {
    /// As `google.protobuf.BoolValue`.
    #[prost(message, optional, tag = "1")]
    pub ready: Option<bool>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct CapacityRange {
    #[prost(int64, tag = "1")]
    pub required_bytes: i64,
    #[prost(int64, tag = "2")]
    pub limit_bytes: i64,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct MountVolume {
    #[prost(string, tag = "1")]
    pub fs_type: String,
    #[prost(string, repeated, tag = "2")]
    pub mount_flags: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct VolumeCapability {
    #[prost(message, optional, tag = "1")]
    pub block: Option<Empty>,
    #[prost(message, optional, tag = "2")]
    pub mount: Option<MountVolume>,
    #[prost(message, optional, tag = "3")]
    pub access_mode: Option<Choice>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct CreateVolumeRequest {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, optional, tag = "2")]
    pub capacity_range: Option<CapacityRange>,
    #[prost(message, repeated, tag = "3")]
    pub volume_capabilities: Vec<VolumeCapability>,
    #[prost(btree_map = "string, string", tag = "4")]
    pub parameters: BTreeMap<String, String>,
    #[prost(message, optional, tag = "6")]
    pub volume_content_source: Option<Empty>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Volume {
    #[prost(int64, tag = "1")]
    pub capacity_bytes: i64,
    #[prost(string, tag = "2")]
    pub volume_id: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct CreateVolumeResponse {
    #[prost(message, optional, tag = "1")]
    pub volume: Option<Volume>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeleteVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ValidateVolumeCapabilitiesRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(message, repeated, tag = "3")]
    pub volume_capabilities: Vec<VolumeCapability>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Confirmed {
    #[prost(message, repeated, tag = "2")]
    pub volume_capabilities: Vec<VolumeCapability>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ValidateVolumeCapabilitiesResponse {
    #[prost(message, optional, tag = "1")]
    pub confirmed: Option<Confirmed>,
    #[prost(string, tag = "2")]
    pub message: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ControllerExpandVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(message, optional, tag = "2")]
    pub capacity_range: Option<CapacityRange>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ControllerExpandVolumeResponse {
    #[prost(int64, tag = "1")]
    pub capacity_bytes: i64,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodePublishVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "4")]
    pub target_path: String,
    #[prost(message, optional, tag = "5")]
    pub volume_capability: Option<VolumeCapability>,
    #[prost(bool, tag = "6")]
    pub readonly: bool,
}

/// `NodeUnpublishVolumeRequest` and `NodeGetVolumeStatsRequest`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct VolumeAt {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub path: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct VolumeUsage {
    #[prost(int64, tag = "1")]
    pub available: i64,
    #[prost(int64, tag = "2")]
    pub total: i64,
    #[prost(int64, tag = "3")]
    pub used: i64,
    #[prost(int32, tag = "4")]
    pub unit: i32,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeGetVolumeStatsResponse {
    #[prost(message, repeated, tag = "1")]
    pub usage: Vec<VolumeUsage>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeGetInfoResponse {
    #[prost(string, tag = "1")]
    pub node_id: String,
}
