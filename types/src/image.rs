//! What the leader and the workers must agree on for images from a registry.

pub const REGISTRY_SCHEME: &str = "docker://";
/// The attribute of a job's directory that describes a download of its image. It is empty afterwards.
pub const PROGRESS_XATTR: &str = "user.kos-progress";
/// The variable that lists the variables whose values in the image override those that a step exports.
pub const VARIABLES_OF_IMAGE: &str = "KOS_IMAGE_VARIABLES";

/// The variables of a job that apply to the download of its image.
pub const DOWNLOAD_VARIABLES: &str = "REGISTRY_AUTH_FILE,DOCKER_CONFIG,CONTAINERS_REGISTRIES_CONF,SSL_CERT_FILE,SSL_CERT_DIR,\
    HTTP_PROXY,HTTPS_PROXY,NO_PROXY,http_proxy,https_proxy,no_proxy";
